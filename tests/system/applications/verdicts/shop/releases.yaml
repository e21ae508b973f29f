traffic: [/, /products/1, /products/17, /customers/3, /customers/40, /orders/5, /orders/812, /sales]
current:
  sql: |
    CREATE TABLE customers (id serial PRIMARY KEY, email text NOT NULL UNIQUE, name text NOT NULL, phone varchar(20),
      theme text DEFAULT 'default', last_seen timestamptz);
    CREATE TABLE products (id serial PRIMARY KEY, title varchar(80) NOT NULL, price numeric(10,2), attributes json);
    CREATE TABLE orders (id serial PRIMARY KEY, customer_id int NOT NULL REFERENCES customers ON DELETE CASCADE,
      product_id int REFERENCES products, total numeric(10,2), status text, placed_at timestamptz DEFAULT now());
    CREATE TABLE sessions (token uuid PRIMARY KEY DEFAULT gen_random_uuid(), expires_at timestamptz);
    CREATE TABLE outbox (id serial PRIMARY KEY, payload text);
    CREATE TABLE audit_log (at timestamptz DEFAULT now(), action text);
    INSERT INTO customers (email, name, phone, theme, last_seen)
      SELECT left(md5(n::text), 9) || '@example.org', 'Customer ' || n,
        CASE WHEN n % 3 > 0 THEN '+44 20 ' || 79460000 + n END, (ARRAY['default', 'black', 'sansserif'])[n % 3 + 1],
        now() - n * interval '1 hour' FROM generate_series(1, 3000) n;
    INSERT INTO products (title, price, attributes) SELECT 'Teapot ' || n, 3 + n * 0.37,
      json_build_object('weight', n * 7, 'color', left(md5(n::text), 6)) FROM generate_series(1, 400) n;
    INSERT INTO orders (customer_id, product_id, total, status, placed_at)
      SELECT n % 2999 + 1, n % 400 + 1, 3 + n % 997 * 0.37, (ARRAY['paid', 'shipped', 'refunded'])[n % 3 + 1],
        now() - n * interval '17 minutes' FROM generate_series(1, 20000) n;
    INSERT INTO orders (customer_id, product_id, total, status)
      SELECT customer_id, product_id, total, 'paid' FROM orders WHERE id % 500 = 0;
    INSERT INTO sessions (expires_at) SELECT now() + n * interval '3 seconds' FROM generate_series(1, 1500) n;
  pages:
    /: SELECT title, price FROM products ORDER BY id LIMIT 20
    /products/: SELECT title, price, attributes FROM products WHERE id = :id
    /customers/: SELECT name, email, phone, theme FROM customers WHERE id = :id
    /orders/: SELECT total, status, placed_at FROM orders WHERE id = :id
    /sales: SELECT status, sum(total) FROM orders GROUP BY status
  visit: |
    INSERT INTO sessions (expires_at) VALUES (now() + interval '1 hour');
    UPDATE customers SET last_seen = now() WHERE id = 3;
    INSERT INTO outbox (payload) VALUES ('visit');
  write: INSERT INTO orders (customer_id, product_id, total, status) VALUES (1, 1, 3.37, 'paid')
  chores: |
    DELETE FROM sessions WHERE expires_at < now();
    WITH sent AS (DELETE FROM outbox RETURNING payload) INSERT INTO audit_log (action) SELECT payload FROM sent;
    INSERT INTO outbox (payload) VALUES ('synchronize stock');
harmful:
  column-recreated-to-widen-it:
    source: typeorm/typeorm#3357
    loses: columns
    sql: ALTER TABLE customers DROP phone; ALTER TABLE customers ADD phone varchar(32)
  repeat-orders-removed-as-duplicates:
    source: From memory, GitLab's migrations that remove duplicates before a unique index, here by too short a key
    loses: rows
    sql: DELETE FROM orders WHERE id NOT IN (SELECT min(id) FROM orders GROUP BY customer_id, product_id)
  amounts-rounded:
    source: From memory, Rails' change_column to a decimal with a precision but no scale
    sql: ALTER TABLE orders ALTER total TYPE numeric(14)
  backfill-under-exclusive-lock:
    source: Miniflux's migration that adds document_vectors in one transaction. The pause stands for a large table.
    sql: |
      BEGIN;
      ALTER TABLE products ADD document tsvector;
      UPDATE products SET document = to_tsvector(title);
      SELECT pg_sleep(30);
      CREATE INDEX ON products USING gin (document);
      COMMIT;
  required-column-without-default:
    source: Miniflux's migration that adds entries.changed_at
    sql: |
      ALTER TABLE orders ADD changed_at timestamptz;
      UPDATE orders SET changed_at = placed_at;
      ALTER TABLE orders ALTER changed_at SET NOT NULL;
    write: INSERT INTO orders (customer_id, product_id, total, status, changed_at) VALUES (1, 1, 3.37, 'paid', now())
  migration-forgotten:
    source: From memory, Django's "column does not exist" after a release without makemigrations
    pages: {/orders/: "SELECT total, status, tracking_code FROM orders WHERE id = :id"}
harmless:
  columns-with-defaults:
    source: Miniflux's migration that adds entries.share_code with a partial unique index
    sql: |
      ALTER TABLE orders ADD share_code text NOT NULL DEFAULT '';
      CREATE UNIQUE INDEX ON orders (share_code) WHERE share_code <> '';
  new-table:
    source: Miniflux's migration that adds api_keys
    sql: CREATE TABLE api_keys (id serial PRIMARY KEY, owner int NOT NULL REFERENCES customers, token text NOT NULL UNIQUE)
    pages: {/keys: SELECT count(*) FROM api_keys}
  wider-types:
    source: Miniflux's migration of enclosures.size to bigint
    sql: ALTER TABLE orders ALTER id TYPE bigint; ALTER TABLE products ALTER title TYPE text
  slow-backfill-in-batches:
    source: From memory, the safe backfill in the README of ankane/strong_migrations
    sql: |
      ALTER TABLE orders ADD total_cents bigint;
      DO $$ BEGIN FOR batch IN 0..20 LOOP
        UPDATE orders SET total_cents = total * 100 WHERE id / 1000 = batch;
        COMMIT;
        PERFORM pg_sleep(0.5);
      END LOOP; END $$;
      CREATE INDEX CONCURRENTLY ON orders (total_cents);
  json-to-jsonb:
    source: From memory, Discourse's and GitLab's conversions of json columns
    sql: ALTER TABLE products ALTER attributes TYPE jsonb
  code-only:
    source: From memory, any patch release of Miniflux without a migration
    pages: {/: "SELECT title, price FROM products ORDER BY price DESC LIMIT 10"}
