"""A guestbook. GET / lists the guests, and POST / with the form field `name` adds one."""

from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask, Response, request

FOOTER = "Thanks for visiting"
PASSWORD = Path("/run/secrets/db_password").read_text().strip()

app = Flask(__name__)


def query(statement: str, *values: str) -> list[tuple[str, ...]]:
    connection = psycopg2.connect(host="db", user="postgres", password=PASSWORD, connect_timeout=10)
    with closing(connection), connection, connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


# The lock keeps replicas that start together from creating the table twice.
query("SELECT pg_advisory_xact_lock(1); CREATE TABLE IF NOT EXISTS guests (id serial, name text)")


@app.get("/")
def list_guests() -> Response:
    names = [name for (name,) in query("SELECT name FROM guests ORDER BY id")]
    return Response("\n".join([*names, FOOTER, ""]), mimetype="text/plain")


@app.post("/")
def add_guest() -> Response:
    query("INSERT INTO guests (name) VALUES (%s)", request.form["name"])
    return list_guests()


@app.get("/health")
def check_health() -> str:
    return "ok"
