"""A Django shop whose customers each have a row and an uploaded photo. The image sets `RELEASE`."""

import os
import sys
from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command, execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.db import models
from django.http import HttpResponse, JsonResponse
from django.urls import path

RELEASE = os.environ["RELEASE"]
UPLOADS = Path("/uploads")
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("SQLITE_FILE")}
POSTGRES = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": "db",
    "NAME": "postgres",
    "USER": "postgres",
    "PASSWORD": os.environ.get("POSTGRES_PASSWORD"),
}

settings.configure(
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="secret",
    ROOT_URLCONF=__name__,
    LOGGING_CONFIG=None,  # errors go to stderr
    INSTALLED_APPS=["store"],
    DATABASES={"default": SQLITE if SQLITE["NAME"] else POSTGRES},
)
django.setup()


class Customer(models.Model):
    number = models.IntegerField(primary_key=True)
    photo = models.TextField()
    if RELEASE == "1":
        email = models.TextField(default="")

    class Meta:
        app_label = "store"


def add_customer(request, number):
    photo = f"{number}.jpg"
    (UPLOADS / photo).write_bytes(request.body)
    Customer.objects.create(number=number, photo=photo)
    return HttpResponse()


def list_customers(request):
    photos = {}
    for customer in Customer.objects.all():
        file = UPLOADS / customer.photo
        photos[customer.number] = file.read_text() if file.exists() else None
    return JsonResponse(photos)


urlpatterns = [
    path("release", lambda request: HttpResponse(RELEASE)),
    path("customers", list_customers),
    path("customers/<int:number>", add_customer),
]
application = get_wsgi_application()

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
elif os.environ.get("RUN_MIGRATIONS"):
    call_command("migrate")
