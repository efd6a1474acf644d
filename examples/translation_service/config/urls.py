from django.contrib.auth.views import LoginView, LogoutView
from django.urls import path
from jobs import views

urlpatterns = [
    path("", views.index, name="index"),
    path("jobs/<uuid:job_id>/", views.detail, name="detail"),
    path("jobs/<uuid:job_id>/approve/", views.decide, {"approved": True}, name="approve"),
    path("jobs/<uuid:job_id>/reject/", views.decide, {"approved": False}, name="reject"),
    path("login/", LoginView.as_view(), name="login"),
    path("logout/", LogoutView.as_view(), name="logout"),
]
