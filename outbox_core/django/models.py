"""Django sends `post_migrate` only for an app with this module. The tables have no models."""
