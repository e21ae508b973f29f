"""A shop whose orders each have a row in PostgreSQL and an uploaded file."""

import os
from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask, request

UPLOADS = Path("/uploads")
app = Flask(__name__)


def run(statement, *values):
    password = Path("/run/secrets/db_password").read_text()
    database = psycopg2.connect(host="db", user="postgres", password=password)
    with closing(database), database, database.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS orders (number integer PRIMARY KEY)")
        cursor.execute(statement, values)
        return cursor.fetchall()


@app.put("/orders/<int:number>")
def add_order(number):
    content = request.get_data()
    # Under gunicorn, Flask takes the end of a connection for the end of the body.
    if len(content) < (request.content_length or 0):
        return "the upload is incomplete", 400
    (UPLOADS / str(number)).write_bytes(content)
    run("INSERT INTO orders VALUES (%s) RETURNING number", number)
    return ""


@app.get("/orders")
def list_orders():
    files = {number: UPLOADS / str(number) for (number,) in run("SELECT number FROM orders")}
    return {number: file.read_text() if file.exists() else None for number, file in files.items()}


@app.get("/release")
def show_release():
    return os.environ["RELEASE"]
