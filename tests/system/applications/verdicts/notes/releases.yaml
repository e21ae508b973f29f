traffic: [/, /notes/1, /notes/250, /notebooks/2, /attachments/3, /attachments/41]
current:
  sql: |
    PRAGMA journal_mode = WAL;
    CREATE TABLE notebooks (id integer PRIMARY KEY, name varchar(40) NOT NULL);
    CREATE TABLE notes (id integer PRIMARY KEY, notebook_id int REFERENCES notebooks ON DELETE SET NULL, title text,
      body text, created_at text DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE attachments (id integer PRIMARY KEY, note_id int, path text);
    CREATE TABLE tags (id integer PRIMARY KEY, name text NOT NULL);
    CREATE TABLE note_tags (note_id int, tag_id int REFERENCES tags ON DELETE CASCADE);
    CREATE TABLE contacts (id integer PRIMARY KEY, name text, email text, phone text);
    CREATE TABLE tokens (token text PRIMARY KEY, expires_at int);
    CREATE TABLE sync_runs (id integer PRIMARY KEY, at int);
    CREATE TEMP TABLE numbers AS WITH s(n) AS (SELECT 1 UNION SELECT n + 1 FROM s WHERE n < 2500) SELECT n FROM s;
    INSERT INTO notebooks SELECT n, 'Project ' || n FROM numbers LIMIT 12;
    INSERT INTO notes SELECT n, n % 12 + 1, 'Meeting ' || n, hex(randomblob(20 + n % 200)),
      datetime('now', -n || ' hours') FROM numbers;
    INSERT INTO attachments SELECT n, n * 3, 'files/' || n || '.pdf' FROM numbers LIMIT 120;
    INSERT INTO tags SELECT n, 'tag' || n FROM numbers LIMIT 30;
    INSERT INTO note_tags SELECT n, n % 30 + 1 FROM numbers LIMIT 1800;
    INSERT INTO contacts SELECT n, 'Person ' || n, 'p' || n || '@example.org', '020 ' || (7946000 + n) FROM numbers LIMIT 90;
    INSERT INTO tokens SELECT hex(randomblob(16)), unixepoch() + n * 10 FROM numbers LIMIT 400;
    INSERT INTO sync_runs SELECT n, unixepoch() - 200 + n * 4 FROM numbers LIMIT 50;
  shell: mkdir files; for n in {1..120}; do printf "%$((n * 90))s" "scan $n" >files/$n.pdf; done
  pages:
    /: SELECT title FROM notes ORDER BY created_at DESC LIMIT 20
    /notes/: SELECT title, body FROM notes WHERE id = :id
    /notebooks/: SELECT name FROM notebooks WHERE id = :id
    /attachments/: SELECT path FROM attachments WHERE id = :id
    /contacts/: SELECT name, email, phone FROM contacts WHERE id = :id
  visit: INSERT INTO tokens VALUES (hex(randomblob(16)), unixepoch() + 3600)
  write: INSERT INTO notes (notebook_id, title, body) VALUES (1, 'Untitled', 'Buy tea')
  chores: |
    DELETE FROM tokens WHERE expires_at < unixepoch();
    INSERT INTO sync_runs (at) VALUES (unixepoch());
    DELETE FROM sync_runs WHERE id <= (SELECT max(id) - 50 FROM sync_runs);
harmful:
  rebuild-cascades:
    source: torrust/torrust-index#526 and drizzle-team/drizzle-orm#5784
    loses: rows
    sql: |
      BEGIN;
      PRAGMA foreign_keys = OFF;
      CREATE TABLE new_tags (id integer PRIMARY KEY, name text NOT NULL, color text);
      INSERT INTO new_tags SELECT id, name, NULL FROM tags;
      DROP TABLE tags;
      ALTER TABLE new_tags RENAME TO tags;
      COMMIT;
  rebuild-forgets-to-copy-a-column:
    source: From memory, hand-written table rebuilds for Android's Room. The default replaces every date.
    loses: columns
    sql: |
      CREATE TABLE new_notes (id integer PRIMARY KEY, notebook_id int REFERENCES notebooks ON DELETE SET NULL,
        title text, body text, created_at text DEFAULT CURRENT_TIMESTAMP, pinned int DEFAULT 0);
      INSERT INTO new_notes (id, notebook_id, title, body) SELECT id, notebook_id, title, body FROM notes;
      DROP TABLE notes;
      ALTER TABLE new_notes RENAME TO notes;
  rebuild-swaps-columns:
    source: From memory, table rebuilds with SELECT * where the order of the columns differs
    sql: |
      CREATE TABLE new_contacts (id integer PRIMARY KEY, name text, phone text, email text);
      INSERT INTO new_contacts SELECT * FROM contacts;
      DROP TABLE contacts;
      ALTER TABLE new_contacts RENAME TO contacts;
  column-renamed-behind-an-unvisited-page:
    source: From memory, "Renaming a column" in the README of ankane/strong_migrations
    sql: ALTER TABLE contacts RENAME phone TO mobile
    pages: {/contacts/: "SELECT name, email, mobile FROM contacts WHERE id = :id"}
  files-moved-without-their-rows:
    source: From memory, Immich's change of its media location, which left stale paths in the database
    shell: mv files library
harmless:
  correct-rebuild:
    source: The corrected migration of G-Research/fasttrackml#211
    sql: |
      PRAGMA foreign_keys = OFF;
      BEGIN;
      CREATE TABLE new_notebooks (id integer PRIMARY KEY, archived bool NOT NULL DEFAULT 0, name varchar(150) NOT NULL);
      INSERT INTO new_notebooks (id, name) SELECT id, name FROM notebooks;
      DROP TABLE notebooks;
      ALTER TABLE new_notebooks RENAME TO notebooks;
      COMMIT;
  full-text-index:
    source: From memory, Joplin's migration that adds notes_fts
    sql: |
      CREATE VIRTUAL TABLE search USING fts5(title, body, content=notes, content_rowid=id);
      INSERT INTO search (search) VALUES ('rebuild');
      CREATE TRIGGER index_note AFTER INSERT ON notes BEGIN
        INSERT INTO search (rowid, title, body) VALUES (new.id, new.title, new.body);
      END;
  backup-before-a-new-column:
    source: From memory, Trilium's backup before each migration
    sql: VACUUM INTO 'before-migration.db'; ALTER TABLE notes ADD deleted_at text
  index-and-vacuum:
    source: From memory, Uptime Kuma's added indexes and its shrinking of the database
    sql: CREATE INDEX by_date ON notes (created_at); ANALYZE; VACUUM
  page-moved-with-a-redirect:
    source: From memory, Memos' redirect from /m/ to /memos/
    pages: {/notes/: "/n/:id", /n/: "SELECT title, body FROM notes WHERE id = :id"}
