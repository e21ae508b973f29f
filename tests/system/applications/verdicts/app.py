"""A web application whose migrations, pages and background work come from `RELEASE`, so that releases share an image.

Statements are SQL, or shell commands if `ENGINE` is `files`. The arguments are `migrate`, `serve`, or both.
"""

import json
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
import traceback
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ENGINE = os.environ["ENGINE"]
RELEASE = json.loads(os.environ["RELEASE"])
CHORE_INTERVAL_S = 4
CLIENTS = {
    "postgres": ("psql", "--username=postgres", "--set=ON_ERROR_STOP=1", "-qAt"),
    "mariadb": ("mariadb", "--skip-ssl", "--user=forum", "--default-character-set=utf8mb4", "-N", "forum"),
    "files": ("bash", "-e"),
}


def execute(script: str, engine: str = ENGINE) -> str:
    if engine != "sqlite":
        return subprocess.check_output(CLIENTS[engine], input=script, encoding="utf-8").strip()
    with closing(sqlite3.connect("store", timeout=30)) as connection:
        connection.execute("PRAGMA foreign_keys = ON")
        if script.startswith("SELECT"):
            return "\n".join("|".join(map(str, row)) for row in connection.execute(script))
        connection.executescript(script)
    return ""


def migrate() -> None:
    if ENGINE == "files":
        applied = execute("touch VERSION; cat VERSION")
        record = "echo {} >VERSION"
    else:
        execute("CREATE TABLE IF NOT EXISTS schema_version (version int)")
        applied = execute("SELECT version FROM schema_version")
        record = "DELETE FROM schema_version; INSERT INTO schema_version VALUES ({})"
    for version, migration in enumerate(RELEASE["migrations"], 1):
        if version > int(applied or 0):
            execute(migration["sql"])
            execute(migration["shell"], "files")
            execute(record.format(version))


def run_chores() -> None:
    while True:
        time.sleep(CHORE_INTERVAL_S)
        try:
            execute(RELEASE["chores"])
        except (subprocess.CalledProcessError, sqlite3.Error):
            traceback.print_exc()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/health":
            self.respond(200, "ok")
            return
        route = self.path.rstrip("0123456789")
        page = RELEASE["pages"].get(route) or ""
        statement = page.replace(":id", self.path.removeprefix(route))
        if statement.startswith("/"):
            self.respond(301, "", Location=statement)
            return
        try:
            body = execute(statement)
            if route == "/attachments/":
                body = Path(body).read_text()
            if route == "/":
                execute(RELEASE["visit"])
        except (subprocess.CalledProcessError, sqlite3.Error, OSError):
            traceback.print_exc()
            self.respond(500, "Internal error")
        else:
            self.respond(200 if body else 404, body)

    def do_POST(self) -> None:
        self.respond(201, execute(RELEASE["write"]))

    def respond(self, status: int, body: str, **headers: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body.encode())))
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if "migrate" in sys.argv:
        migrate()
    if "serve" in sys.argv:
        threading.Thread(target=run_chores, daemon=True).start()
        ThreadingHTTPServer(("", 8000), Handler).serve_forever()
