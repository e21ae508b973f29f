"""Who was here, and from where, is in PostgreSQL; how often somebody looked, in Redis."""

import os
from pathlib import Path

import psycopg2
import redis
from flask import Flask, request

app = Flask(__name__)
cache = redis.Redis.from_url(os.environ["REDIS_URL"])
password = Path(os.environ["DATABASE_PASSWORD_FILE"]).read_text().strip()


def query(statement, *values):
    database = psycopg2.connect(os.environ["DATABASE"], password=password)
    try:
        with database, database.cursor() as cursor:
            cursor.execute(statement, values)
            return cursor.fetchall() if cursor.description else []
    finally:
        database.close()


query("CREATE TABLE IF NOT EXISTS guests (name text, address text)")


@app.get("/")
def look():
    return {"guests": dict(query("SELECT name, address FROM guests")), "looks": cache.incr("looks")}


@app.post("/")
def write():
    query("INSERT INTO guests VALUES (%s, %s)", request.form["name"], request.headers["X-Forwarded-For"])
    return ""


@app.get("/health")
def health():
    return "", 204
