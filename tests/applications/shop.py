"""A Django application that shows as whom it has logged in to its database. It reads the login only at its start."""
# mypy: disable-error-code="import-not-found"

import os
from urllib.parse import urlsplit

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path


def index(_request: HttpRequest) -> HttpResponse:
    with connection.cursor() as cursor:
        cursor.execute("SELECT session_user")
        return HttpResponse(f"logged in as {cursor.fetchone()[0]}")


url = urlsplit(os.environ["DATABASE_URL"])
database = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": url.hostname,
    "NAME": url.path.lstrip("/"),
    "USER": url.username,
    "PASSWORD": url.password,
}
settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, DATABASES={"default": database})
urlpatterns = [path("", index)]
application = get_wsgi_application()
