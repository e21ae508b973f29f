"""The check of a running PostgreSQL's indexes against their tables, for a rehearsal. It leaves nothing behind."""

from swarmlet.features.databases.sql import Client, IndexRow

# amcheck finds entries that are out of order, and rows that have no entry. A temporary function uses its library
# without installing the extension, which needs a superuser. Otherwise the probe reads a first column of text in the
# order of its index, and compares the neighbours. That finds another order of text, but cannot vouch for the index.
# The handler of `query_canceled` ends the loop at the statement's timeout, and keeps the verdicts so far.
_CHECK = """
DO $$
DECLARE
  item record;
  has_amcheck boolean := true;
  is_disordered boolean;
  intact oid[] := '{}';
  damaged oid[] := '{}';
BEGIN
  BEGIN
    SET LOCAL session_replication_role = replica;
    CREATE FUNCTION pg_temp.check_index(oid, boolean) RETURNS void AS '$libdir/amcheck', 'bt_index_check' LANGUAGE c;
  EXCEPTION WHEN OTHERS THEN has_amcheck := false;
  END;
  FOR item IN
    SELECT indexrelid, indrelid::regclass AS source, attname,
      indpred IS NULL AND indcollation[0] <> 0 AND indcollation[0] = attcollation AS can_probe
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam
      LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
    WHERE {is_compared} AND amname = 'btree' ORDER BY indcollation::oid[] <@ '{0}', relpages
  LOOP
    BEGIN
      IF has_amcheck THEN
        PERFORM pg_temp.check_index(item.indexrelid, true);
        intact := intact || item.indexrelid;
      ELSIF item.can_probe THEN
        EXECUTE format('SELECT bool_or(previous > value) FROM (SELECT %1$I AS value, lag(%1$I) OVER (ORDER BY %1$I) '
          'AS previous FROM ONLY %2$s) AS pairs', item.attname, item.source) INTO is_disordered;
        IF is_disordered THEN damaged := damaged || item.indexrelid; END IF;
      END IF;
    EXCEPTION WHEN index_corrupted OR data_corrupted THEN damaged := damaged || item.indexrelid;
    WHEN query_canceled THEN EXIT;
    WHEN OTHERS THEN NULL;
    END;
  END LOOP;
  PERFORM set_config('swarmlet.intact', intact::text, true), set_config('swarmlet.damaged', damaged::text, true);
END $$;
"""
_IS_COMPARED = "indexrelid >= 16384 AND relkind = 'i' AND relpersistence <> 't' AND indisvalid AND relnamespace <> 99"
"""Objects below OID 16384 are PostgreSQL's own, and schema 99 has the tables of long values."""
# A timeout outside the handler must not end the client. The savepoint then leaves all indexes unchecked.
_STATEMENTS = r"""
BEGIN READ WRITE;
SET LOCAL swarmlet.intact = '{{}}';
SET LOCAL swarmlet.damaged = '{{}}';
SET LOCAL lock_timeout = '2s';
SET LOCAL enable_seqscan = off;
SET LOCAL statement_timeout = {timeout_ms};
\set ON_ERROR_STOP off
\set ON_ERROR_ROLLBACK on
{check}
SET LOCAL statement_timeout = 0;
\set ON_ERROR_ROLLBACK off
\set ON_ERROR_STOP on
"""
_VERDICTS = f"""
COPY (
  SELECT indexrelid::regclass, CASE WHEN indexrelid = ANY (current_setting('swarmlet.damaged')::oid[]) THEN 'damaged'
    WHEN indexrelid = ANY (current_setting('swarmlet.intact')::oid[]) THEN 'intact' ELSE 'unchecked' END
  FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE {_IS_COMPARED}
) TO STDOUT;
"""  # nosec # constants
TIMEOUT_MS_MIN = 500


async def check_indexes(client: Client, timeout_s: float) -> list[IndexRow]:
    """End the snapshot of the open database, and check as many of its indexes as the time allows."""
    timeout_ms = max(TIMEOUT_MS_MIN, int(timeout_s * 1000))
    check = _CHECK.replace("{is_compared}", _IS_COMPARED)
    await client.request("ROLLBACK;" + _STATEMENTS.format(timeout_ms=timeout_ms, check=check))
    rows = await client.query(_VERDICTS, IndexRow)
    await client.request("ROLLBACK;")
    return rows
