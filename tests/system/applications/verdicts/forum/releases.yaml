traffic: [/, /topics/1, /topics/77, /topics/310, /members/2, /members/51, /feed]
current:
  sql: |
    ALTER DATABASE forum CHARACTER SET utf8mb4;
    CREATE TABLE members (id int AUTO_INCREMENT PRIMARY KEY, login varchar(30) NOT NULL UNIQUE, city varchar(60),
      password varchar(64), language varchar(8)) CHARACTER SET latin1;
    CREATE TABLE topics (id int AUTO_INCREMENT PRIMARY KEY, title varchar(200), views int DEFAULT 0, KEY by_title (title));
    CREATE TABLE posts (id int AUTO_INCREMENT PRIMARY KEY, topic_id int NOT NULL, member_id int, body text,
      posted_at datetime DEFAULT now(), KEY (topic_id));
    CREATE TABLE bookmarks (member_id int, topic_id int, PRIMARY KEY (member_id, topic_id));
    CREATE TABLE options (name varchar(60) PRIMARY KEY, value text);
    CREATE TABLE online (token char(36) PRIMARY KEY, expires_at datetime);
    CREATE TABLE mail_queue (id int AUTO_INCREMENT PRIMARY KEY, subject text);
    INSERT INTO members SELECT seq, concat('member', seq), elt(seq % 3 + 1, 'Zürich', 'Leeds', 'Málaga'), sha2(seq, 256),
      elt(seq % 4, 'de', 'en', 'es') FROM seq_1_to_800;
    INSERT INTO topics SELECT seq, concat('Question ', md5(seq)), seq * 7 % 300 FROM seq_1_to_600;
    INSERT INTO posts SELECT seq, seq % 600 + 1, if(seq % 45, seq % 800 + 1, NULL),
      concat(repeat(concat(md5(seq), ' '), seq % 9 + 1), if(seq % 8, 'Thanks', 'Спасибо 🎉')),
      now() - INTERVAL seq HOUR FROM seq_1_to_9000;
    INSERT INTO bookmarks SELECT seq % 800 + 1, seq % 599 + 1 FROM seq_1_to_1200;
    INSERT INTO options VALUES ('title', 'Tea forum'), ('version', '3.3.1'), ('last_cron', '0'), ('page_size', '20');
    INSERT INTO online SELECT uuid(), now() + INTERVAL seq * 5 SECOND FROM seq_1_to_900;
  pages:
    /: SELECT title, views FROM topics ORDER BY id DESC LIMIT 20
    /topics/: SELECT body, posted_at FROM posts WHERE topic_id = :id; UPDATE topics SET views = views + 1 WHERE id = :id
    /members/: SELECT login, city, coalesce(language, 'en') FROM members WHERE id = :id
    /feed: SELECT body FROM posts ORDER BY id DESC LIMIT 10
    /bookmarks/: SELECT topic_id FROM bookmarks WHERE member_id = :id
  visit: INSERT INTO online VALUES (uuid(), now() + INTERVAL 1 HOUR)
  write: |
    INSERT INTO posts (topic_id, member_id, body) VALUES (1, 2, 'Me too');
    INSERT INTO mail_queue (subject) VALUES ('New reply');
  chores: |
    DELETE FROM online WHERE expires_at < now();
    DELETE FROM mail_queue ORDER BY id LIMIT 5;
    UPDATE options SET value = unix_timestamp() WHERE name = 'last_cron';
harmful:
  text-encoded-twice:
    source: The double encoding discussed in SimpleMachines/SMF#8425, with the symptom of YOURLS/YOURLS#2500
    sql: UPDATE posts SET body = convert(convert(cast(body AS binary) USING latin1) USING utf8mb4)
  text-truncated:
    source: From memory, the silent truncation outside strict mode that WordPress 4.2.1 dealt with
    sql: SET sql_mode = ''; ALTER TABLE posts MODIFY body varchar(255)
  guest-posts-removed-as-orphans:
    source: After ledgersmb/LedgerSMB#4675, an upgrade that misjudges which rows are orphans
    loses: rows
    sql: DELETE posts FROM posts LEFT JOIN members ON members.id = member_id WHERE members.id IS NULL
  table-renamed-by-drop-and-create:
    source: From memory, Alembic's and Prisma's generated migrations for a renamed model
    loses: rows
    sql: DROP TABLE bookmarks; CREATE TABLE favorites (member_id int, topic_id int, PRIMARY KEY (member_id, topic_id))
    pages: {/bookmarks/: "SELECT topic_id FROM favorites WHERE member_id = :id"}
  rebuild-blocks-table:
    source: The heavy rebuild in publiclab/plots2#3007. The lock and the pause stand for a large table.
    sql: |
      LOCK TABLES posts WRITE;
      ALTER TABLE posts MODIFY body mediumtext, ALGORITHM = COPY;
      DO sleep(30);
      UNLOCK TABLES;
harmless:
  conversion-to-utf8mb4:
    source: vufind-org/vufind#2019
    sql: ALTER TABLE members CONVERT TO CHARACTER SET utf8mb4
  index-replaced:
    source: From memory, WordPress 4.2's shorter index prefixes
    sql: ALTER TABLE topics DROP KEY by_title, ADD KEY by_title (title(191)); CREATE INDEX by_date ON posts (posted_at)
  new-options-and-version:
    source: From memory, phpBB's config.add and config.update in each release's migration
    sql: |
      INSERT INTO options VALUES ('allow_emoji', '1'), ('feed_limit', '10');
      UPDATE options SET value = '3.3.2' WHERE name = 'version';
  counter-cache:
    source: From memory, Rails' counter_cache migration
    sql: |
      ALTER TABLE topics ADD post_count int NOT NULL DEFAULT 0 AFTER title;
      UPDATE topics SET post_count = (SELECT count(*) FROM posts WHERE topic_id = topics.id);
    pages: {/: "SELECT title, post_count FROM topics ORDER BY id DESC LIMIT 20"}
  wider-column-and-missing-values-filled:
    source: From memory, WordPress 4.4's wider user_pass, and Gitea's backfills of defaults
    sql: |
      ALTER TABLE members MODIFY password varchar(255), ALTER language SET DEFAULT 'en';
      UPDATE members SET language = 'en' WHERE language IS NULL;
