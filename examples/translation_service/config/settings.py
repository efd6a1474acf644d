"""For development only. PGHOST, PGPORT, PGUSER and PGPASSWORD choose the PostgreSQL server."""

import os

DEBUG = True
SECRET_KEY = "example"  # noqa: S105 - for development
ROOT_URLCONF = "config.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
LOGIN_URL = LOGOUT_REDIRECT_URL = "login"
LOGIN_REDIRECT_URL = "index"

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "outbox_core.django",
    "jobs",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": ["django.contrib.auth.context_processors.auth"]},
    }
]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ.get("PGDATABASE", "translations")}
}

STAND_IN_PORT = int(os.environ.get("STAND_IN_PORT", "8001"))
STAND_IN_URL = f"http://127.0.0.1:{STAND_IN_PORT}"
TRANSLATOR_URL = f"{STAND_IN_URL}/translate"

OUTBOX_BOTS = ["outbox_core.webhook"]
OUTBOX_WEBHOOK_SECRETS = {"acme": "whsec_" + "acme" * 8, "globex": "whsec_" + "globex" * 6}
OUTBOX_WEBHOOK_ALLOW_PRIVATE = ["127.0.0.1"]
