"""The second release drops a column, deletes every other customer, and renames the photos of the others."""

from pathlib import Path

from django.db import migrations

UPLOADS = Path("/uploads")


def convert_customers(apps, editor):
    for customer in apps.get_model("store", "Customer").objects.all():
        file = UPLOADS / customer.photo
        if customer.number % 2:
            file.unlink()
            customer.delete()
        else:
            customer.photo = file.rename(file.with_suffix(".jpeg")).name
            customer.save()


class Migration(migrations.Migration):
    dependencies = (("store", "initial"),)
    operations = (migrations.RemoveField("customer", "email"), migrations.RunPython(convert_customers))
