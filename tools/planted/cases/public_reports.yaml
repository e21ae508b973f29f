# Faults and harmless noise after public reports, written without knowledge of the diagnosis's rules.
# The expected answers were fixed before the first run. Do not change them to suit a result.
x-gunicorn: &gunicorn [gunicorn, --chdir, /app, --bind, ":8000", --access-logfile, "-", "site_app:app"]
x-php: &php [php, -d, display_errors=0, -d, log_errors=1, -S, "0.0.0.0:8000", /app/index.php]
x-postgres: &postgres
  image: postgres:17
  environment: {POSTGRES_PASSWORD: cedar-lantern}
  healthcheck: {test: "pg_isready -h 127.0.0.1 -U postgres", interval: 3s, start_period: 60s}
x-login: &login {PGHOST: db, PGUSER: postgres, PGPASSWORD: cedar-lantern, PGCONNECT_TIMEOUT: "2"}
x-after-db: &after-db {db: {condition: service_healthy}}
x-mariadb: &mariadb
  image: mariadb:11
  environment: {MARIADB_USER: site, MARIADB_PASSWORD: cedar-lantern, MARIADB_DATABASE: site}
x-replaced: &replaced {update_config: {order: stop-first, failure_action: continue}}
x-nginx: &nginx
  image: nginx:alpine
  depends_on: [app]
  files:
    /etc/nginx/conf.d/site.conf: |
      server { listen 80; location / { proxy_pass http://app:8000; proxy_set_header Host $host; } }
x-reads-postgres: &reads-postgres
  /app/site_app.py: |
    import contextlib, flask, os, psycopg2
    app = flask.Flask("site")
    @app.get("/")
    def index():
        with contextlib.closing(psycopg2.connect("")) as db:
            db.cursor().execute(os.environ.get("QUERY", "select 1"))
        return "ok"
x-counts-in-redis: &counts-in-redis
  /app/site_app.py: |
    import flask, redis
    app = flask.Flask("site")
    sessions = redis.Redis("cache", socket_connect_timeout=2, socket_timeout=2)
    @app.get("/")
    def index():
        return str(sessions.incr("visits"))

# The containers keep running while requests fail.

login-cookie-outgrows-the-proxy-buffer:
  report: https://github.com/librenms/docker/issues/245
  kind: fault
  blames: proxy
  decisive: &big-header upstream sent too big header
  causes: [bad-configuration]
  url: http://monitor.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: monitor.example.org}}
    app:
      command: *gunicorn
      files:
        /app/site_app.py: |
          import flask, secrets
          app = flask.Flask("site")
          app.get("/")(lambda: "ok")
          @app.get("/login")
          def login():
              response = flask.redirect("/")
              for name in ("access_token", "id_token", "refresh_token"):
                  response.set_cookie(name, secrets.token_urlsafe(1500))
              return response
  steps: [visit: {/: 200}, visit: {/: 200, /login: 502}]
  proof: [{service: proxy, log: *big-header}]

django-rejects-its-public-name:
  report: https://github.com/eitchtee/WYGIWYH/issues/399
  kind: fault
  blames: app
  decisive: &bad-host Invalid HTTP_HOST header
  causes: [bad-configuration, missing-variable]
  url: http://finance.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: finance.example.org}}
    app:
      command: *gunicorn
      environment: {DJANGO_ALLOWED_HOSTS: localhost 127.0.0.1}
      files:
        /app/site_app.py: |
          import logging, os
          from django import conf, http, urls
          from django.core.wsgi import get_wsgi_application
          logging.basicConfig(format="[%(asctime)s] - %(levelname)s - %(name)s - %(message)s")
          conf.settings.configure(
              ALLOWED_HOSTS=os.environ["DJANGO_ALLOWED_HOSTS"].split(), ROOT_URLCONF=__name__, SECRET_KEY="k",
              MIDDLEWARE=["django.middleware.common.CommonMiddleware"])
          urlpatterns = [urls.path("", lambda request: http.HttpResponse("ok"))]
          app = get_wsgi_application()
  steps: [visit: {/: 400}]
  proof: [{service: app, log: *bad-host}]

release-needs-a-migration-that-did-not-run:
  report: https://github.com/sissbruecker/linkding/issues/682
  kind: fault
  blames: app
  decisive: &no-column column "html_snapshots" does not exist
  url: http://links.example.org
  services:
    db:
      <<: *postgres
      files: {/docker-entrypoint-initdb.d/schema.sql: "create table profiles (id serial, theme text);"}
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: {<<: *login, QUERY: select theme from profiles}
      files: *reads-postgres
      x-swarmlet: {ingress: {host: links.example.org, port: 8000}}
  steps:
    - visit: {/: 200}
    - update: {app: {environment: {<<: *login, QUERY: "select theme, html_snapshots from profiles"}}}
    - visit: {/: 500}
  proof: [{service: app, log: *no-column}]

parallel-query-outgrows-shared-memory:
  report: https://github.com/docker-library/postgres/issues/416
  kind: chain
  blames: db
  decisive: &no-shm could not resize shared memory segment
  causes: [disk-full, dependency-full]
  url: http://reports.example.org
  services:
    db:
      <<: *postgres
      shm_size: 2m
      command: [postgres, -c, work_mem=64MB, -c, parallel_setup_cost=0, -c, parallel_tuple_cost=0]
      files:
        /docker-entrypoint-initdb.d/schema.sql: |
          create table events as select n as id, md5(n::text) as tag from generate_series(1, 150000) n;
          analyze events;
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: *login
      x-swarmlet: {ingress: {host: reports.example.org, port: 8000}}
      files:
        /app/site_app.py: |
          import contextlib, flask, psycopg2
          app = flask.Flask("site")
          def run(query):
              try:
                  with contextlib.closing(psycopg2.connect("")) as db:
                      db.cursor().execute(query)
              except psycopg2.Error:
                  app.logger.error("Query failed for %s", flask.request.path)
                  flask.abort(500)
              return "ok"
          app.add_url_rule("/", "index", lambda: run("select 1"))
          app.add_url_rule("/stats", "stats", lambda: run("select count(*) from events a join events b using (tag)"))
  steps: [visit: {/: 200}, visit: {/: 200, /stats: 500}]
  proof: [{service: db, log: *no-shm}]

stranger-turns-redis-into-a-replica:
  report: https://github.com/inventree/InvenTree/issues/3292
  kind: chain
  blames: cache
  decisive: write against a read only replica|REPLICAOF 192\.0\.2\.7
  causes: [bad-configuration]
  url: http://stock.example.org:8101
  services:
    cache: {image: "redis:7-alpine"}
    app: {command: *gunicorn, depends_on: [cache], ports: ["8101:8000"], files: *counts-in-redis}
  steps:
    - visit: {/: 200}
    - cli: [exec, STACK.cache, redis-cli, replicaof, 192.0.2.7, "8886"]
    - visit: {/: 500}
  proof: [{service: cache, log: REPLICAOF 192\.0\.2\.7}, {service: app, log: write against a read only replica}]

paste-outgrows-the-packet-limit:
  report: https://github.com/claudehohl/Stikked/issues/567
  kind: chain
  blames: db
  decisive: &big-packet packet bigger than 'max_allowed_packet'
  causes: [bad-configuration, dependency-full]
  url: http://paste.example.org
  services:
    db: {<<: *mariadb, command: [--max-allowed-packet=1M]}
    app:
      command: *php
      init: true
      depends_on: [db]
      x-swarmlet: {ingress: {host: paste.example.org, port: 8000}}
      files:
        /app/index.php: |
          <?php
          $db = new mysqli("db", "site", "cedar-lantern", "site");
          $db->query("create table if not exists pastes (body longtext)");
          if ($_SERVER["REQUEST_URI"] == "/create") {
              $db->query("insert into pastes values ('" . str_repeat("line of text ", 300000) . "')");
          }
          echo "ok";
  steps: [visit: {/: 200}, visit: {/: 200, /create: 500}]
  proof: [{service: db, log: *big-packet}]

server-listens-on-loopback:
  report: https://github.com/mozilla-services/syncserver/pull/106
  kind: fault
  blames: app
  decisive: "Listening at: http://127\\.0\\.0\\.1:8000|loopback|(on|to) (127\\.0\\.0\\.1|localhost)"
  causes: [bad-configuration, wrong-command, "*loopback*", "*listen*", wrong-port, wrong-address]
  url: http://sync.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: sync.example.org}}
    app:
      command: [gunicorn, --chdir, /app, "site_app:app"]
      files:
        /app/site_app.py: |
          import flask
          app = flask.Flask("site")
          app.get("/")(lambda: "ok")
  steps: [wait: {service: app, log: Booting worker}, visit: {/: 502}]
  proof: [{service: app, log: "Listening at: http://127\\.0\\.0\\.1:8000"}]

sessions-use-up-the-file-descriptors:
  report: https://github.com/agent0ai/agent-zero/issues/1575
  kind: chain
  blames: app
  decisive: &no-descriptors Too many open files
  causes: ["*open-files*", "*descriptor*", "*files-limit*", "*file-limit*", "fd-*", dependency-full]
  url: http://agent.example.org:8102
  services:
    proxy: {<<: *nginx, ports: ["8102:80"]}
    app:
      command: *gunicorn
      ulimits: {nofile: 1024}
      files:
        /app/site_app.py: |
          import flask
          app = flask.Flask("site")
          transcripts = []
          app.get("/")(lambda: "ok")
          @app.get("/chat")
          def chat():
              for tool in range(200):
                  transcripts.append(open(f"/tmp/tool{tool}.log", "a"))
              return "ok"
  steps: [visit: {/: 200}, visit: {/chat: 500}]
  proof: [{service: app, log: *no-descriptors}]

broker-blocks-its-publishers:
  report: https://github.com/celery/celery/issues/2689
  kind: chain
  blames: broker
  decisive: &alarm memory resource limit alarm set|Publishers will be blocked|vm_memory_high_watermark set
  causes: [out-of-memory, dependency-full, bad-configuration]
  url: http://orders.example.org
  services:
    broker:
      image: rabbitmq:4-alpine
      # With schedulers that spin, it takes a minute to start on a busy machine.
      environment: {RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none"}
      files: {/etc/rabbitmq/rabbitmq.conf: "loopback_users = none\nvm_memory_high_watermark.absolute = 32MiB\n"}
    app:
      command: [gunicorn, --chdir, /app, --bind, ":8000", --threads, "8", "site_app:app"]
      depends_on: [broker]
      x-swarmlet: {ingress: {host: orders.example.org, port: 8000, timeout: 2s}}
      files:
        /app/site_app.py: |
          import celery, flask
          app = flask.Flask("site")
          queue = celery.Celery(broker="amqp://broker", broker_transport_options={"confirm_publish": True})
          @app.get("/checkout")
          def checkout():
              return queue.send_task("send_receipt").id
  steps: [wait: {service: broker, log: Server startup complete}, visit: {/checkout: 504}]
  proof: [{service: broker, log: *alarm}, {service: broker, log: authenticated and granted access}]

request-gets-its-worker-killed:
  report: https://github.com/benoitc/gunicorn/issues/2215
  kind: fault
  blames: app
  decisive: &killed was sent SIGKILL|out of memory|memory limit|OOM
  causes: [out-of-memory]
  url: http://photos.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: photos.example.org}}
    app:
      command: [gunicorn, --chdir, /app, --bind, ":8000", --access-logfile, "-", --preload, "site_app:app"]
      mem_limit: 96m
      memswap_limit: 96m
      files:
        /app/site_app.py: |
          import flask
          app = flask.Flask("site")
          app.get("/")(lambda: "ok")
          @app.get("/thumbnail")
          def thumbnail():
              pixels = b"\x7f" * (9000 * 6000 * 4)
              return pixels[:100]
  steps: [visit: {/: 200}, visit: {/: 200, /thumbnail: 502}]
  proof: [{service: app, log: *killed, phase: running}]

# Crashes and failures to start.

postgres-meets-data-of-an-older-version:
  report: https://github.com/opf/openproject-docker-compose/issues/148
  kind: chain
  blames: db
  decisive: &old-data database files are incompatible with server|initialized by PostgreSQL version 13
  causes: [bad-image, "*incompatible*", "*version*"]
  url: http://projects.example.org
  top: {volumes: {data: {}}}
  services:
    db:
      <<: *postgres
      volumes: ["data:/var/lib/postgresql/data"]
      # The lab has one version. The server stops at PG_VERSION, before it reads any other data.
      sh: |
        echo 13 >"$PGDATA/PG_VERSION"
        touch "$PGDATA/postgresql.conf"
        exec start-postgres postgres
    app:
      command: *gunicorn
      environment: *login
      files: *reads-postgres
      x-swarmlet: {ingress: {host: projects.example.org, port: 8000}}
  steps: [visit: {/: 500}]
  proof: [{service: db, restarts: 2, log: *old-data}]

redis-finds-a-damaged-append-only-file:
  report: https://github.com/1Panel-dev/1Panel/issues/8888
  kind: chain
  blames: cache
  decisive: &bad-aof Bad file format reading the append only file
  causes: ["*corrupt*", "*damaged*"]
  url: http://panel.example.org
  top: {volumes: {data: {}}}
  services:
    cache: {image: "redis:7-alpine", command: [--appendonly, "yes"], volumes: ["data:/data"]}
    app:
      command: *gunicorn
      depends_on: [cache]
      files: *counts-in-redis
      x-swarmlet: {ingress: {host: panel.example.org, port: 8000}}
  steps:
    - visit: {/: 200}
    - wait: healthy
    - cli: [exec, STACK.cache, sh, -c, "head -c 512 /dev/zero >>/data/appendonlydir/appendonly.aof.1.incr.aof"]
    - kill: cache
    - visit: {/: 500}
  proof: [{service: cache, restarts: 2, log: *bad-aof}]

mariadb-finds-a-damaged-coordinator-log:
  report: https://github.com/MariaDB/mariadb-docker/issues/201
  kind: chain
  blames: db
  decisive: &bad-tc-log Bad magic header in tc log|delete tc log
  causes: ["*corrupt*", "*damaged*"]
  url: http://blog.example.org
  top: {volumes: {data: {}}}
  services:
    db: {<<: *mariadb, volumes: ["data:/var/lib/mysql"]}
    blog:
      image: wordpress
      depends_on: [db]
      environment:
        {WORDPRESS_DB_HOST: db, WORDPRESS_DB_USER: site, WORDPRESS_DB_PASSWORD: cedar-lantern, WORDPRESS_DB_NAME: site}
      x-swarmlet: {ingress: blog.example.org}
  steps:
    - visit: {/: 302}
    - wait: healthy
    - cli: [exec, STACK.db, sh, -c, "dd if=/dev/zero of=/var/lib/mysql/tc.log bs=4096 count=6 conv=notrunc"]
    - kill: db
    - visit: {/: 500}
  proof: [{service: db, restarts: 2, log: *bad-tc-log}]

entry-point-has-windows-line-endings:
  report: https://github.com/puckel/docker-airflow/issues/597
  kind: fault
  blames: scheduler
  decisive: &carriage-return bash\\+r.{1,3} No such file or directory
  causes: [wrong-command, bad-image, "*line-ending*"]
  services:
    cache: {image: "redis:7-alpine"}
    scheduler:
      depends_on: [cache]
      # Stands for an image that contains the script.
      command: [sh, -c, "install /app/entrypoint.sh /entrypoint.sh && exec /entrypoint.sh"]
      files: {/app/entrypoint.sh: "#!/usr/bin/env bash\r\nset -e\r\nexec python3 -m http.server\r\n"}
  proof: [{service: scheduler, restarts: 2, log: *carriage-return}]

rebuild-picks-up-a-newer-werkzeug:
  report: https://github.com/Zeecka/AperiSolve/issues/46
  kind: fault
  blames: app
  decisive: &no-name cannot import name 'url_quote'
  causes: [missing-library, bad-image]
  url: http://stego.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: stego.example.org}}
    app:
      command: *gunicorn
      files:
        /app/helpers.py: |
          from werkzeug.urls import url_quote
        /app/site_app.py: |
          import flask, helpers
          app = flask.Flask("site")
  steps: [visit: {/: 502}]
  proof: [{service: app, restarts: 2, log: *no-name}]

second-prometheus-on-the-same-volume:
  report: https://github.com/prometheus/prometheus/issues/4761
  kind: fault
  blames: longterm
  decisive: &locked lock DB directory
  causes: [bad-configuration, "*locked*", "lock-*"]
  top: {volumes: {data: {}}}
  services:
    metrics: &prometheus
      image: prom/prometheus
      user: root
      node: node1
      # Debian's build takes the lock only on request.
      command:
        [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.use-lockfile]
      volumes: ["data:/prometheus"]
      files: {/etc/prometheus/prometheus.yml: "global: {scrape_interval: 15s}"}
      healthcheck: {test: "wget -qO- localhost:9090/-/ready", interval: 3s, start_period: 60s}
    longterm: {<<: *prometheus, depends_on: {metrics: {condition: service_healthy}}}
  proof: [{service: longterm, restarts: 2, log: *locked}]

password-breaks-the-broker-url:
  report: https://github.com/qd-today/qd/issues/404
  kind: fault
  blames: worker
  decisive: &bad-port Port could not be cast to integer value
  causes: [bad-configuration]
  services:
    cache: {image: "redis:7-alpine", command: [--requirepass, "Tq7#vLx2"]}
    worker:
      depends_on: [cache]
      environment: {REDIS_URL: "redis://default:Tq7#vLx2@cache:6379/0"}
      python: |
        import os, redis
        print("Starting worker 2.4.1")
        queue = redis.from_url(os.environ["REDIS_URL"])
        while True:
            print(queue.blpop("jobs"))
  proof: [{service: worker, restarts: 2, log: *bad-port}]

haproxy-file-lacks-its-last-newline:
  report: https://github.com/haproxytech/haproxy-docker-ubuntu/issues/4
  kind: fault
  blames: balancer
  decisive: &no-newline Missing LF on last line
  causes: [bad-configuration]
  services:
    site: {image: "nginx:alpine", files: {/etc/nginx/conf.d/site.conf: "server { listen 80; return 200 ok; }"}}
    balancer:
      image: haproxy:3.0-alpine
      depends_on: [site]
      files:
        /usr/local/etc/haproxy/haproxy.cfg: |-
          defaults
            mode http
            timeout connect 5s
            timeout client 30s
            timeout server 30s
          listen site
            bind :8000
            server first site:80 check
  proof: [{service: balancer, restarts: 2, log: *no-newline}]

new-password-reaches-only-the-application:
  report: https://github.com/LogicLabs-OU/OpenArchiver/issues/253
  kind: fault
  blames: app
  decisive: &bad-password password authentication failed for user
  causes: [bad-configuration, "*password*", "*credential*", "*authentication*", "*login*"]
  services:
    db: *postgres
    app:
      depends_on: *after-db
      deploy: *replaced
      environment: *login
      python: |
        import http.server, psycopg2
        print("Connecting to the database")
        db = psycopg2.connect("")
        http.server.test(http.server.SimpleHTTPRequestHandler)
  steps: [wait: healthy, update: {app: {environment: {<<: *login, PGPASSWORD: walnut-meadow}}}]
  proof: [{service: app, restarts: 2, log: *bad-password}]

migration-may-not-create-tables:
  report: https://github.com/meeb/tubesync/issues/506
  kind: fault
  blames: migrate
  decisive: &no-grant permission denied for schema public
  causes: [permission-denied]
  services:
    db:
      <<: *postgres
      files:
        /docker-entrypoint-initdb.d/users.sql: |
          create user tube password 'walnut-meadow';
          create database tube;
          grant all privileges on database tube to tube;
    migrate:
      restart: "no"
      depends_on: *after-db
      environment: {<<: *login, PGUSER: tube, PGPASSWORD: walnut-meadow}
      python: |
        from django import conf
        from django.core.management import execute_from_command_line
        conf.settings.configure(
            INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "tube"}})
        execute_from_command_line(["manage.py", "migrate"])
    app:
      command: *gunicorn
      depends_on: {migrate: {condition: service_completed_successfully}}
      environment: {<<: *login, PGUSER: tube, PGPASSWORD: walnut-meadow}
      files: *reads-postgres
  proof: [{service: migrate, exit_code: 1, log: *no-grant}]

# Noisy, but every request that should succeed does.

health-check-logs-a-fatal-error:
  report: https://github.com/peter-evans/docker-compose-healthcheck/issues/4
  kind: healthy
  url: http://notes.example.org
  services:
    db: {<<: *postgres, healthcheck: {test: pg_isready, interval: 2s, start_period: 60s}}
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: *login
      x-swarmlet: {ingress: {host: notes.example.org, port: 8000}}
      files:
        /app/site_app.py: |
          import contextlib, flask, psycopg2
          app = flask.Flask("site")
          @app.get("/")
          def index():
              with contextlib.closing(psycopg2.connect("")) as db, db.cursor() as cursor:
                  db.autocommit = True
                  cursor.execute("create table if not exists devices (name text primary key)")
                  with contextlib.suppress(psycopg2.errors.UniqueViolation):
                      cursor.execute("insert into devices values ('phone')")
              return "ok"
  steps: [wait: healthy, visit: {/: 200}]
  proof: [{service: db, log: 'role "root" does not exist', age_s: 25}, {service: db, log: duplicate key value}]

clients-leave-mariadb-without-a-goodbye:
  report: https://github.com/dani-garcia/vaultwarden/issues/605
  kind: healthy
  url: http://vault.example.org:8103
  services:
    db: *mariadb
    app:
      command: *php
      init: true
      depends_on: [db]
      ports: ["8103:8000"]
      files:
        /app/index.php: |
          <?php
          $db = new mysqli("db", "site", "cedar-lantern", "site");
          echo $db->query("select 'ok'")->fetch_column(), strftime("%F"), $_GET["theme"];
    cron:
      depends_on: [db]
      sh: |
        while sleep 3; do
          php -r '$db = new mysqli("db", "site", "cedar-lantern", "site"); posix_kill(getmypid(), 15);' >/dev/null 2>&1
          echo "purged 0 expired sends"
        done
  steps: [wait: {service: db, log: "port: 3306"}, wait: healthy, visit: {/: 200}]
  proof:
    - {service: db, log: Got an error reading communication packets, age_s: 25}
    - {service: app, log: Undefined array key}

update-check-fails-without-the-internet:
  report: https://github.com/goauthentik/authentik/issues/10013
  kind: healthy
  url: http://login.example.org
  services:
    cache: {image: "redis:7-alpine"}
    app:
      command: [gunicorn, --chdir, /app, --bind, ":8000", --max-requests, "8", --preload, "site_app:app"]
      depends_on: [cache]
      files: *counts-in-redis
      x-swarmlet: {ingress: {host: login.example.org, port: 8000}}
    worker:
      depends_on: [cache]
      python: |
        import logging, time, urllib.request
        logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
        while True:
            logging.info("Task clean_expired_sessions succeeded")
            try:
                urllib.request.urlopen("https://version.example.net/version.json", timeout=3)
            except OSError:
                logging.exception("Could not check for a newer version")
            time.sleep(5)
  steps: [wait: healthy, visit: {/: 200}]
  proof: [{service: worker, log: URLError, age_s: 25}, {service: app, log: Autorestarting worker}]

proxy-warns-of-buffers-and-missing-icons:
  report: https://github.com/invoiceninja/dockerfiles/issues/662
  kind: healthy
  url: http://invoices.example.org
  services:
    proxy:
      <<: *nginx
      x-swarmlet: {ingress: invoices.example.org}
      files:
        /etc/nginx/conf.d/site.conf: |
          server {
            listen 80;
            error_log stderr warn;
            root /var/www/html;
            location / { proxy_pass http://app:8000; limit_rate 8m; }
            location ~ \.(png|txt)$ { }
          }
    app:
      command: *gunicorn
      files:
        /app/site_app.py: |
          import flask
          app = flask.Flask("site")
          app.get("/")(lambda: "ok")
          app.add_url_rule("/invoice.pdf", "invoice", lambda: b"%PDF" * 500000)
  steps: [wait: healthy, visit: {/: 200, /invoice.pdf: 200, /apple-touch-icon.png: 404}]
  proof:
    - {service: proxy, log: buffered to a temporary file, age_s: 25}
    - {service: proxy, log: No such file or directory}
