"""The application of `scripts/bench confirm`: each order is an uploaded file and a row.

A GET stores an order too, and is the baseline, since the ingress does not hold its response.
"""

import os
import secrets
import sqlite3
from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask, request

UPLOADS = Path("/uploads")
UPLOAD = secrets.token_bytes(10_000)
UPLOADS_KEPT = 2000
"""Later orders replace earlier ones, so that a long run needs no more space than a short one."""
TABLE = "CREATE TABLE IF NOT EXISTS orders (number integer PRIMARY KEY, token text)"
INSERT = "INSERT INTO orders VALUES ({}, '{}') ON CONFLICT (number) DO UPDATE SET token = excluded.token"
app = Flask(__name__)


def run(statement):
    if host := os.environ.get("DATABASE"):
        options = f"-c synchronous_commit={request.args.get('commit', 'local')}"
        database = psycopg2.connect(host=host, user="postgres", password="shop-password", options=options)
    else:
        database = sqlite3.connect(UPLOADS / "shop.db", timeout=30)
        database.execute("PRAGMA journal_mode = WAL")
    with closing(database), database:
        database.cursor().execute(statement)


@app.route("/orders", methods=["GET", "POST"])
def add_order():
    number = secrets.randbelow(UPLOADS_KEPT)
    (UPLOADS / str(number)).write_bytes(UPLOAD)
    run(INSERT.format(number, secrets.token_hex(8)))
    return ""


@app.get("/create")
def create_table():
    run(TABLE)
    return ""


@app.get("/")
def show_page():
    return "shop"
