"""Django's admin site, and the page by which a release is judged."""

from django.contrib import admin
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.urls import path


def health(_request: HttpRequest) -> HttpResponse:
    User.objects.first()  # fails if this version does not fit the database
    return HttpResponse("ok\n")


urlpatterns = [path("health", health), path("", admin.site.urls)]
