from django.db import migrations, models


class Migration(migrations.Migration):
    operations = (
        migrations.CreateModel(
            "Customer",
            [
                ("number", models.IntegerField(primary_key=True)),
                ("photo", models.TextField()),
                ("email", models.TextField(default="")),
            ],
        ),
    )
