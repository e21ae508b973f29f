"""A shop. Each order has its customer's address in PostgreSQL, and an uploaded picture in a file."""

from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask, Response, request

RELEASE = "1"
UPLOADS = Path("/uploads")
app = Flask(__name__)


def query(statement: str, *values: str) -> list[tuple[int, str]]:
    """Run a statement in its own transaction, and return its rows. The login is in the environment."""
    with closing(psycopg2.connect()) as database, database, database.cursor() as cursor:
        cursor.execute(statement, values or None)
        return list(cursor.fetchall()) if cursor.description else []


@app.get("/")
def list_orders() -> Response:
    """List the orders, each with the size of its picture."""
    lines = [f"release {RELEASE}"]
    for number, email in query("SELECT number, email FROM orders ORDER BY number"):
        picture = UPLOADS / str(number)
        lines.append(f"{number} {email} {picture.stat().st_size if picture.exists() else 0}")
    return Response("".join(f"{line}\n" for line in lines), mimetype="text/plain")


@app.post("/")
def add_order() -> Response:
    """Store an order and its picture."""
    [(number, _)] = query("INSERT INTO orders (email) VALUES (%s) RETURNING number, email", request.form["email"])
    request.files["picture"].save(UPLOADS / str(number))
    return Response(f"order {number}\n", mimetype="text/plain")


@app.get("/health")
def check_health() -> str:
    """Tell the health check that the server runs."""
    return "ok"


@app.cli.command()
def migrate() -> None:
    """Create the tables."""
    query("CREATE TABLE IF NOT EXISTS orders (number serial PRIMARY KEY, email text NOT NULL)")


@app.cli.command()
def sanitize() -> None:
    """Replace the customers' addresses."""
    query("UPDATE orders SET email = 'customer' || number || '@example.org'")
