# This extension can be created only while its library is preloaded, and only in the database that a setting names.
echo "shared_preload_libraries = 'pg_cron'" >>"$PGDATA/postgresql.conf"
echo "cron.database_name = '$PGDATABASE'" >>"$PGDATA/postgresql.conf"
pg_ctl --wait restart
psql -v ON_ERROR_STOP=1 -c 'CREATE EXTENSION pg_cron'
