"""A Django shop with production's settings. `RELEASE` chooses its model, its pages and its migration."""

import os
import subprocess
import sys

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.http import HttpResponse
from django.urls import path

RELEASE = os.environ["RELEASE"]
POSTGRES = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": "db",
    "NAME": "postgres",
    "USER": "postgres",
    "PASSWORD": "sesame-123",
}

settings.configure(
    ALLOWED_HOSTS=[".test"],
    SECRET_KEY="secret",
    ROOT_URLCONF=__name__,
    LOGGING_CONFIG=None,  # errors go to stderr
    MIDDLEWARE=["django.middleware.security.SecurityMiddleware"],
    SECURE_SSL_REDIRECT=True,
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    DATABASES={"default": POSTGRES},
)
django.setup()


class Customer(models.Model):
    email = models.TextField()
    if RELEASE in ("required-column", "forgotten-migration"):
        is_member = models.BooleanField(default=False)
    if RELEASE == "optional-column":
        is_member = models.BooleanField(null=True)

    class Meta:
        app_label = "store"
        db_table = "customers"


def migrate():
    if RELEASE == "required-column":
        is_served = subprocess.run(["curl", "-so/dev/null", "--max-time", "2", "web:8000"], check=False).returncode == 0
        sys.stdout.write(f"the old code is {'serving' if is_served else 'stopped'}\n")
    with connection.schema_editor() as editor:
        if "customers" not in connection.introspection.table_names():
            editor.create_model(Customer)
            Customer.objects.bulk_create(Customer(email=f"guest{number}@shop.test") for number in range(20))
        if RELEASE in ("required-column", "optional-column"):
            editor.add_field(Customer, Customer._meta.get_field("is_member"))
        if RELEASE == "deletion":
            Customer.objects.all().delete()
        if RELEASE == "lock":
            editor.execute("LOCK customers; SELECT pg_sleep(8)")
        if RELEASE == "constraint":
            editor.execute("ALTER TABLE customers ADD CHECK (email LIKE '%%.test') NOT VALID")


def add():
    Customer.objects.create(email="new@shop.test" if RELEASE == "constraint" else "new@shop.example")


def count_customers(request):
    return HttpResponse(f"{len(Customer.objects.all())} customers")


urlpatterns = [path("moved" if RELEASE == "lost-page" else "", count_customers)]
application = get_wsgi_application()

if __name__ == "__main__":
    {"migrate": migrate, "add": add}[sys.argv[1]]()
