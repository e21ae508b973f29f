"""Orders that wait in RabbitMQ until they are released, and a Celery worker that then records them in PostgreSQL."""

import os
import sys
from contextlib import closing
from pathlib import Path

import psycopg2
from celery import Celery

EDITION = "first"
WAITING_QUEUE = "waiting"
"""No worker consumes this queue until `release` tells it to."""

app = Celery("orders", broker="amqp://orders:sesame@queue:5672//")
app.conf.update(task_acks_late=True, broker_transport_options={"confirm_publish": True})


def execute(statement, *values):
    with closing(psycopg2.connect("host=db user=orders password=sesame")) as database, database:
        database.cursor().execute(statement, values)


@app.task(name="record")
def record(order):
    with Path("journal.txt").open("a") as journal:
        print(order, file=journal, flush=True)
        os.fsync(journal.fileno())
    execute("INSERT INTO orders VALUES (%s, %s) ON CONFLICT DO NOTHING", order, EDITION)


def migrate():
    execute("CREATE TABLE IF NOT EXISTS orders (name text PRIMARY KEY, edition text)")
    execute("CREATE TABLE IF NOT EXISTS migrations (number serial, release text)")
    execute("INSERT INTO migrations (release) VALUES (%s)", os.environ["RELEASE"])


def publish(*orders):
    for order in orders:
        record.apply_async((order,), queue=WAITING_QUEUE)


def release():
    if not app.control.add_consumer(WAITING_QUEUE, reply=True, timeout=10, limit=1):
        sys.exit("no worker has replied")


def hold():
    if not app.control.cancel_consumer(WAITING_QUEUE, reply=True, timeout=10, limit=1):
        sys.exit("no worker has replied")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
