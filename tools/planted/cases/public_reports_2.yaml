# A second set of faults and harmless noise after public reports, written without knowledge of the diagnosis's rules.
# The expected answers were fixed before the first run. Do not change them to suit a result.
#
# `blames` has more than one service where the fault can fairly be mended in either. A service that only suffers is
# not listed. `application-error` is accepted where the application's code, schema or build is at fault.
# `failing-requests` is only a symptom, but a true one where a blamed service itself answers with errors.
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
  environment:
    {MARIADB_ROOT_PASSWORD: walnut-meadow, MARIADB_USER: site, MARIADB_PASSWORD: cedar-lantern, MARIADB_DATABASE: site}
  healthcheck: {test: "mariadb -h 127.0.0.1 -usite -pcedar-lantern -e 'select 1'", interval: 3s, start_period: 80s}
x-replaced: &replaced {update_config: {order: stop-first, failure_action: continue}}
x-nginx: &nginx
  image: nginx:alpine
  depends_on: [app]
  files:
    /etc/nginx/conf.d/site.conf: |
      server { listen 80; location / { proxy_pass http://app:8000; proxy_set_header Host $host; } }
x-says-ok: &says-ok
  /app/site_app.py: |
    import flask
    app = flask.Flask("site")
    app.get("/")(lambda: "ok")
x-queries-postgres: &queries-postgres
  /app/site_app.py: |
    import contextlib, flask, os, psycopg2
    app = flask.Flask("site")
    @app.get("/")
    def index():
        with contextlib.closing(psycopg2.connect("")) as db, db:
            db.cursor().execute(os.environ.get("QUERY", "select 1"))
        return "ok"

# The containers keep running while requests fail.

proxy-speaks-tls-to-a-plain-port:
  report: https://github.com/nginx-proxy/nginx-proxy/issues/936
  kind: fault
  blames: proxy
  decisive: &not-tls wrong version number
  causes: [bad-configuration, failing-requests]
  url: http://console.example.org
  services:
    app: {image: "nginx:alpine", files: {/etc/nginx/conf.d/site.conf: "server { listen 9000; return 200 ok; }"}}
    proxy:
      <<: *nginx
      x-swarmlet: {ingress: console.example.org}
      files: {/etc/nginx/conf.d/site.conf: "server { listen 80; location / { proxy_pass https://app:9000; } }"}
  steps: [wait: healthy, visit: {/: 502}]
  proof: [{service: proxy, log: *not-tls}]

connection-stays-dead-after-a-database-restart:
  report: https://github.com/sbcrumb/chronarr/pull/77
  kind: fault
  blames: app
  decisive: &closed connection already closed
  causes: [application-error, failing-requests]
  url: http://episodes.example.org
  top: {volumes: {data: {}}}
  services:
    db: {<<: *postgres, volumes: ["data:/var/lib/postgresql/data"]}
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: *login
      x-swarmlet: {ingress: {host: episodes.example.org, port: 8000}}
      files:
        /app/site_app.py: |
          import flask, psycopg2
          app = flask.Flask("site")
          db = psycopg2.connect("")
          db.autocommit = True
          @app.get("/")
          def index():
              db.cursor().execute("select 1")
              return "ok"
  steps:
    - visit: {/: 200}
    - wait: healthy
    - update: {db: {command: [postgres, -c, work_mem=8MB]}}
    - visit: {/: 500}
    - wait: healthy
  proof: [{service: app, log: *closed, phase: running}]

table-runs-out-of-identifiers:
  report: https://github.com/home-assistant/core/issues/137223
  kind: chain
  blames: [db, app]
  decisive: &no-ids reached maximum value of sequence
  causes: [dependency-full, application-error, failing-requests]
  url: http://sensors.example.org:8111
  services:
    db:
      <<: *postgres
      files:
        /docker-entrypoint-initdb.d/schema.sql: |
          create table states (state_id serial primary key, state text);
          select setval('states_state_id_seq', 2147483627);
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: {<<: *login, QUERY: "insert into states (state) values ('on')"}
      ports: ["8111:8000"]
      files: *queries-postgres
  steps: [visit: {/: 200}, visit: {/: 500}]
  proof: [{service: db, log: *no-ids}]

background-job-holds-a-row-lock:
  report: https://github.com/nextcloud/server/issues/27695
  kind: chain
  blames: [cron, db]
  decisive: &lock-wait Lock wait timeout exceeded
  causes: [application-error, upstream-timeout]
  url: http://files.example.org
  services:
    db: {<<: *mariadb, command: [--innodb-lock-wait-timeout=1]}
    app:
      command: *php
      init: true
      depends_on: *after-db
      x-swarmlet: {ingress: {host: files.example.org, port: 8000}}
      files:
        /app/index.php: |
          <?php
          $db = new mysqli("db", "site", "cedar-lantern", "site");
          $db->query("create table if not exists accounts (id int primary key, seen datetime)");
          $db->query("insert into accounts values (1, now()) on duplicate key update seen = now()");
          echo "ok";
  steps:
    - wait: healthy
    - visit: {/: 200}
    - update:
        cron:
          command: [php, /app/cron.php]
          init: true
          depends_on: *after-db
          files:
            /app/cron.php: |
              <?php
              $db = new mysqli("db", "site", "cedar-lantern", "site");
              $db->begin_transaction();
              $db->query("select * from accounts for update");
              for ($batch = 1; $batch <= 1000; $batch++) {
                  echo "Migrating background images: batch $batch\n";
                  sleep(5);
              }
              $db->commit();
    - visit: {/: 500}
  proof: [{service: app, log: *lock-wait}]

static-files-were-never-collected:
  report: https://github.com/cookiecutter/cookiecutter-django/issues/1673
  kind: fault
  blames: app
  decisive: &no-manifest Missing staticfiles manifest entry
  causes: [application-error, bad-image, bad-configuration, failing-requests]
  url: http://club.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: club.example.org}}
    app:
      command: *gunicorn
      files:
        /app/templates/home.html: |
          {% load static %}<link rel="stylesheet" href="{% static 'css/project.css' %}">
        /app/site_app.py: |
          import logging
          from django import conf, http, shortcuts, urls
          from django.core.wsgi import get_wsgi_application
          logging.basicConfig(format="%(levelname)s %(asctime)s %(module)s %(message)s")
          conf.settings.configure(
              ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, SECRET_KEY="k", STATIC_URL="/static/",
              STATIC_ROOT="/app/staticfiles", INSTALLED_APPS=["django.contrib.staticfiles"],
              STORAGES={"staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.ManifestStaticFilesStorage"}},
              TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": ["/app/templates"]}])
          urlpatterns = [
              urls.path("", lambda request: shortcuts.render(request, "home.html")),
              urls.path("api/status", lambda request: http.JsonResponse({"ok": True}))]
          app = get_wsgi_application()
  steps: [visit: {/api/status: 200, /: 500}]
  proof: [{service: app, log: *no-manifest}]

front-end-is-not-where-nginx-looks:
  report: https://github.com/alexbelgium/hassio-addons/issues/2754
  kind: fault
  blames: web
  decisive: &cycle rewrite or internal redirection cycle
  causes: [bad-configuration, missing-mount, bad-image, failing-requests]
  url: http://albums.example.org:8112
  services:
    app: {command: *gunicorn, files: *says-ok}
    web:
      <<: *nginx
      ports: ["8112:80"]
      files:
        /srv/web/dist/index.html: <div id="app"></div>
        /etc/nginx/conf.d/site.conf: |
          server {
            listen 80;
            root /srv/web;
            location / { try_files $uri /index.html; }
            location /api/ { proxy_pass http://app:8000/; }
          }
  steps: [visit: {/api/: 200, /: 500}]
  proof: [{service: web, log: *cycle}]

application-dials-the-published-port:
  report: https://github.com/laradock/laradock/issues/1061
  kind: fault
  blames: app
  decisive: &host-port port 8113 failed|db:8113
  causes: [bad-configuration, failing-requests]
  url: http://shop.example.org
  services:
    db: {<<: *postgres, ports: ["8113:5432"]}
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: {<<: *login, PGPORT: "8113"}
      files: *queries-postgres
      x-swarmlet: {ingress: {host: shop.example.org, port: 8000}}
  steps: [wait: healthy, visit: {/: 500}]
  proof: [{service: app, log: *host-port}]

login-provider-has-a-self-signed-certificate:
  report: https://github.com/SpecterOps/BloodHound/issues/1598
  kind: fault
  blames: [app, sso]
  decisive: &untrusted self-signed certificate|certificate verify failed
  causes: [certificate-rejected, bad-configuration, failing-requests]
  url: http://graphs.example.org
  services:
    sso:
      image: nginx:alpine
      sh: |
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=sso -addext subjectAltName=DNS:sso \
          -keyout /etc/nginx/sso.key -out /etc/nginx/sso.crt 2>/dev/null
        exec nginx -g 'daemon off;'
      files:
        /etc/nginx/conf.d/site.conf: |
          server {
            listen 443 ssl;
            ssl_certificate sso.crt;
            ssl_certificate_key sso.key;
            return 200 '{"authorization_endpoint": "https://sso/authorize"}';
          }
    app:
      command: *gunicorn
      depends_on: [sso]
      environment: {OIDC_ISSUER: "https://sso"}
      x-swarmlet: {ingress: {host: graphs.example.org, port: 8000}}
      files:
        /app/site_app.py: |
          import flask, json, os, urllib.request
          app = flask.Flask("site")
          app.get("/")(lambda: "ok")
          @app.get("/login")
          def login():
              url = os.environ["OIDC_ISSUER"] + "/.well-known/openid-configuration"
              return flask.redirect(json.load(urllib.request.urlopen(url, timeout=3))["authorization_endpoint"])
  steps: [wait: healthy, visit: {/: 200}, visit: {/: 200, /login: 500}]
  proof: [{service: app, log: *untrusted}]

binary-log-format-refuses-writes:
  report: https://github.com/linuxserver/docker-nextcloud/issues/49
  kind: chain
  blames: db
  decisive: &statement-log impossible to write to binary log|BINLOG_FORMAT = STATEMENT
  causes: [bad-configuration]
  url: http://cloud.example.org
  services:
    db:
      <<: *mariadb
      command: [--transaction-isolation=READ-COMMITTED, --log-bin=binlog, --binlog-format=STATEMENT]
    proxy: {<<: *nginx, x-swarmlet: {ingress: cloud.example.org}}
    app:
      command: *php
      init: true
      depends_on: *after-db
      files:
        /app/index.php: |
          <?php
          $db = new PDO("mysql:host=db;dbname=site", "site", "cedar-lantern");
          $db->exec("create table if not exists tokens (token char(32))");
          if ($_SERVER["REQUEST_URI"] == "/login") {
              $db->exec("insert into tokens values ('" . bin2hex(random_bytes(16)) . "')");
          }
          echo "ok";
  steps: [wait: healthy, visit: {/: 200}, visit: {/: 200, /login: 500}]
  proof: [{service: app, log: *statement-log}]

cleanup-deletes-a-file-of-the-running-database:
  report: https://github.com/ansible/awx/issues/3473
  kind: chain
  blames: db
  decisive: &lost-file could not open file "base/
  # No name stands for lost or damaged data.
  causes: []
  url: http://jobs.example.org
  top: {volumes: {data: {}}}
  services:
    db:
      <<: *postgres
      volumes: ["data:/var/lib/postgresql/data"]
      files: {/docker-entrypoint-initdb.d/schema.sql: "create table jobs as select generate_series(1, 100) as id;"}
    proxy: {<<: *nginx, x-swarmlet: {ingress: jobs.example.org}}
    app:
      command: *gunicorn
      depends_on: *after-db
      environment: {<<: *login, QUERY: select count(*) from jobs}
      files: *queries-postgres
  steps:
    - visit: {/: 200}
    - wait: healthy
    - cli:
        - exec
        - STACK.db
        - sh
        - -c
        - rm "$PGDATA/$(psql -U postgres -At -c checkpoint -c "select pg_relation_filepath('jobs')" | tail -1)"
    - visit: {/: 500}
  proof: [{service: db, log: *lost-file, phase: running}]

balancer-checks-a-page-that-needs-a-login:
  report: https://github.com/haproxy/haproxy/issues/1560
  kind: fault
  blames: balancer
  decisive: &bad-check Layer7 wrong status
  causes: [bad-configuration, failing-requests]
  url: http://media.example.org
  services:
    app:
      command: *gunicorn
      healthcheck: {test: "curl -fs localhost:8000/web", interval: 3s, start_period: 60s}
      files:
        /app/site_app.py: |
          import flask
          app = flask.Flask("site")
          app.add_url_rule("/", "index", lambda: flask.abort(401))
          app.add_url_rule("/web", "web", lambda: "ok")
    balancer:
      image: haproxy:3.0-alpine
      depends_on: {app: {condition: service_healthy}}
      x-swarmlet: {ingress: {host: media.example.org, port: 8000}}
      files:
        /usr/local/etc/haproxy/haproxy.cfg: |
          global
            log stdout format raw local0
          defaults
            mode http
            log global
            option httplog
            timeout connect 5s
            timeout client 30s
            timeout server 30s
          listen media
            bind :8000
            option httpchk GET /
            server app app:8000 check
  steps: [wait: healthy, visit: {/web: 503}]
  proof: [{service: balancer, log: *bad-check}, {service: balancer, log: NOSRV}]

# Crashes and failures to start.

settings-file-is-mounted-into-the-data-directory:
  report: https://github.com/spacepatcher/firehol-ip-aggregator/issues/14
  kind: chain
  blames: db
  decisive: &not-empty exists but is not empty
  causes: [bad-configuration]
  services:
    db: {<<: *postgres, files: {/var/lib/postgresql/data/postgresql.conf: "max_connections = 200\n"}}
    app: {command: *gunicorn, depends_on: *after-db, environment: *login, files: *queries-postgres}
  proof: [{service: db, restarts: 2, log: *not-empty}]

database-is-renamed-only-in-the-compose-file:
  report: https://github.com/FlowFuse/docker-compose/issues/197
  kind: fault
  blames: [app, db]
  decisive: &no-database database "flowforge" does not exist
  causes: [bad-configuration, dependency-missing]
  top: {volumes: {data: {}}}
  services:
    db:
      <<: *postgres
      environment: {POSTGRES_PASSWORD: cedar-lantern, POSTGRES_DB: forge}
      volumes: ["data:/var/lib/postgresql/data"]
    app:
      depends_on: *after-db
      deploy: *replaced
      environment: {<<: *login, PGDATABASE: forge}
      python: |
        import http.server, psycopg2
        print("Connecting to the database")
        db = psycopg2.connect("")
        http.server.test(http.server.SimpleHTTPRequestHandler)
  steps:
    - wait: healthy
    - update:
        db: {environment: {POSTGRES_PASSWORD: cedar-lantern, POSTGRES_DB: flowforge}}
        app: {environment: {<<: *login, PGDATABASE: flowforge}}
  proof: [{service: app, restarts: 2, log: *no-database}]

health-check-calls-a-program-that-the-image-dropped:
  report: https://github.com/wallabag/docker/issues/342
  kind: chain
  blames: db
  decisive: mysqladmin.{0,30}not found
  causes: [wrong-command, bad-configuration, bad-image, incompatible-version]
  services:
    db:
      <<: *mariadb
      healthcheck: {test: "mysqladmin ping -h localhost", interval: 5s, retries: 3, start_period: 40s}
      # Debian's package still has the name that the public image dropped.
      sh: |
        rm /usr/bin/mysqladmin
        exec start-mariadb mariadbd
    blog:
      image: wordpress
      depends_on: *after-db
      environment:
        {WORDPRESS_DB_HOST: db, WORDPRESS_DB_USER: site, WORDPRESS_DB_PASSWORD: cedar-lantern, WORDPRESS_DB_NAME: site}
  steps:
    - wait: {service: db, log: "port: 3306"}
    - cli: [exec, STACK.db, sh, -c, "! command -v mysqladmin"]
  proof: [{service: db, health: unhealthy}]

scheduler-finds-its-old-pid-file:
  report: https://github.com/lardbit/nefarious/issues/324
  kind: fault
  blames: scheduler
  decisive: &old-pid Pidfile .{1,30} already exists
  causes: [bad-configuration, application-error]
  top: {volumes: {state: {}}}
  services:
    cache: {image: "redis:7-alpine"}
    scheduler:
      command: [python3, -m, celery, --broker, "redis://cache", beat, --pidfile, celerybeat.pid, --loglevel, INFO]
      init: true
      working_dir: /data
      volumes: ["state:/data"]
      depends_on: [cache]
  steps:
    - wait: {service: scheduler, log: "beat: Starting"}
    - wait: healthy
    # After a hard stop, the recorded number belongs to another process of the next container.
    - cli: [exec, STACK.scheduler, sh, -c, "echo 1 >/data/celerybeat.pid"]
    - kill: scheduler
  proof: [{service: scheduler, restarts: 3, log: *old-pid}]

renewed-certificate-meets-the-old-key:
  report: https://github.com/mailcow/mailcow-dockerized/issues/417
  kind: fault
  blames: [proxy, renew]
  decisive: &other-key key values mismatch
  causes: [bad-configuration, certificate-rejected]
  top: {volumes: {certificates: {}}}
  services:
    app: {command: *gunicorn, files: *says-ok}
    renew:
      restart: "no"
      node: node2
      volumes: ["certificates:/certs"]
      sh: |
        for key in key.pem key.new.pem; do
          openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mail.example.org -keyout /certs/$key \
            -out /certs/cert.pem 2>/dev/null
        done
    proxy:
      image: nginx:alpine
      node: node2
      depends_on: {app: {condition: service_started}, renew: {condition: service_completed_successfully}}
      volumes: ["certificates:/etc/ssl/mail:ro"]
      files:
        /etc/nginx/conf.d/site.conf: |
          server {
            listen 443 ssl;
            ssl_certificate /etc/ssl/mail/cert.pem;
            ssl_certificate_key /etc/ssl/mail/key.pem;
            location / { proxy_pass http://app:8000; }
          }
  proof: [{service: proxy, restarts: 2, log: *other-key}]

release-declares-its-queue-differently:
  report: https://github.com/codalab/codabench/issues/1473
  kind: fault
  blames: [worker, broker]
  decisive: &other-queue inequivalent arg 'x-max-priority'
  causes: [bad-configuration, incompatible-version]
  services:
    broker:
      image: rabbitmq:4-alpine
      # With schedulers that spin, it takes a minute to start on a busy machine.
      environment: {RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none"}
      files: {/etc/rabbitmq/rabbitmq.conf: "loopback_users = none\n"}
    worker:
      command: [python3, -m, celery, --workdir, /app, -A, tasks, worker, --pool, solo, --loglevel, INFO]
      user: nobody
      depends_on: [broker]
      deploy: *replaced
      files:
        /app/tasks.py: |
          import celery
          app = celery.Celery(broker="amqp://broker")
  steps:
    # Beside other cases, the broker may need longer to start than one wait allows.
    - wait: {service: broker, age_s: 60}
    - wait: {service: broker, log: Server startup complete}
    - wait: {service: worker, log: celery@\S+ ready}
    - wait: healthy
    - update:
        worker:
          files:
            /app/tasks.py: |
              import celery
              app = celery.Celery(broker="amqp://broker")
              app.conf.task_queue_max_priority = 10
  proof: [{service: worker, restarts: 2, log: *other-queue}]

time-zone-keeps-its-quotes:
  report: https://github.com/FuzzyGrim/Yamtrack/issues/325
  kind: fault
  blames: app
  decisive: &no-zone No time zone found with key|Incorrect timezone setting
  causes: [bad-configuration]
  url: http://tracker.example.org
  services:
    proxy: {<<: *nginx, x-swarmlet: {ingress: tracker.example.org}}
    app:
      command: *gunicorn
      environment: ['TZ="Europe/Berlin"']
      files:
        /app/site_app.py: |
          import datetime, flask, os, zoneinfo
          zone = zoneinfo.ZoneInfo(os.environ.get("TZ", "UTC"))
          app = flask.Flask("site")
          app.get("/")(lambda: datetime.datetime.now(zone).isoformat())
  steps: [visit: {/: 502}]
  proof: [{service: app, restarts: 2, log: *no-zone}]

database-image-lacks-an-extension:
  report: https://github.com/AppFlowy-IO/AppFlowy-Cloud/issues/602
  kind: chain
  blames: db
  decisive: &no-extension extension "vector" is not available|vector\.control
  causes: [missing-library, bad-image, dependency-missing]
  services:
    db: *postgres
    app:
      depends_on: *after-db
      environment: *login
      python: |
        import http.server, psycopg2
        print("Running migrations")
        with psycopg2.connect("") as db:
            db.cursor().execute("create extension if not exists vector")
        http.server.test(http.server.SimpleHTTPRequestHandler)
  proof: [{service: app, restarts: 2, log: *no-extension}]

configuration-file-is-a-directory:
  report: https://github.com/gamosoft/NoteDiscovery/issues/257
  kind: fault
  blames: app
  decisive: &directory Is a directory
  causes: [bad-configuration, missing-mount]
  top: {volumes: {config: {}}}
  services:
    app:
      command: *gunicorn
      # Stands for the directory that Docker creates when the source of a bind mount is missing.
      volumes: ["config:/app/config.yaml"]
      ports: ["8114:8000"]
      files:
        /app/site_app.py: |
          import flask, yaml
          app = flask.Flask("site")
          with open("config.yaml") as file:
              app.config.update(yaml.safe_load(file))
  proof: [{service: app, restarts: 2, log: *directory}]

# Noisy, but every request that should succeed does.

nginx-tries-ipv6-before-ipv4:
  report: https://github.com/graphite-project/docker-graphite-statsd/issues/87
  kind: healthy
  url: http://charts.example.org
  services:
    app:
      image: nginx:alpine
      sh: |
        gunicorn --chdir /app --bind 127.0.0.1:8080 site_app:app &
        exec nginx -g 'daemon off;'
      healthcheck: {test: "curl -fs 127.0.0.1:8080", interval: 3s, start_period: 60s}
      x-swarmlet: {ingress: charts.example.org}
      files:
        <<: *says-ok
        /etc/nginx/conf.d/site.conf: |
          # The two addresses of localhost. In the lab, the name resolves to only one.
          upstream local { server [::1]:8080; server 127.0.0.1:8080; }
          server { listen 80; location / { proxy_pass http://local; } }
  steps: [wait: healthy, visit: {/: 200}]
  proof: [{service: app, log: 'connect\(\) .*failed.*\[::1\]:8080', age_s: 25}]

health-check-hangs-up-on-the-exporter:
  report: https://github.com/prometheus/node_exporter/issues/1537
  kind: healthy
  url: http://exporter.example.org:8115
  services:
    exporter:
      image: prom/node-exporter
      ports: ["8115:9100"]
      healthcheck: {test: "wget -q --spider http://127.0.0.1:9100/metrics", interval: 5s, start_period: 60s}
  steps: [wait: healthy, visit: {/: 200}]
  proof: [{service: exporter, log: broken pipe|connection reset by peer, age_s: 25}]

prometheus-scrapes-the-port-of-redis:
  report: https://github.com/OT-CONTAINER-KIT/redis-operator/issues/1657
  kind: healthy
  url: http://counter.example.org
  services:
    cache: {image: "redis:7-alpine"}
    metrics:
      image: prom/prometheus
      depends_on: [cache]
      files:
        /etc/prometheus/prometheus.yml: |
          global: {scrape_interval: 3s}
          scrape_configs: [{job_name: services, static_configs: [{targets: ["localhost:9090", "cache:6379"]}]}]
    app:
      command: *gunicorn
      depends_on: [cache]
      x-swarmlet: {ingress: {host: counter.example.org, port: 8000}}
      files:
        /app/site_app.py: |
          import flask, redis
          app = flask.Flask("site")
          sessions = redis.Redis("cache", socket_connect_timeout=2, socket_timeout=2)
          app.get("/")(lambda: str(sessions.incr("visits")))
  steps: [wait: healthy, visit: {/: 200}]
  proof: [{service: cache, log: Possible SECURITY ATTACK detected, age_s: 25}]

health-check-is-denied-access-and-passes:
  report: https://github.com/wallabag/docker/issues/311
  kind: healthy
  url: http://articles.example.org
  services:
    db: {<<: *mariadb, healthcheck: {test: "mariadb-admin ping -h localhost", interval: 3s, start_period: 80s}}
    app:
      command: *php
      init: true
      depends_on: *after-db
      x-swarmlet: {ingress: {host: articles.example.org, port: 8000}}
      files:
        /app/index.php: |
          <?php
          $db = new mysqli("db", "site", "cedar-lantern", "site");
          echo $db->query("select 'ok'")->fetch_column();
  steps: [wait: healthy, visit: {/: 200}]
  proof: [{service: db, log: "Access denied for user 'root'@'localhost'", age_s: 30}]
