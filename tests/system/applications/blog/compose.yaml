# WordPress and its database.
services:
  wordpress:
    image: wordpress:latest
    restart: always
    depends_on:
      db: {condition: service_healthy}
    ports: ["8081:80"]
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: blog
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: ${BLOG_PASSWORD:-ink}
      WORDPRESS_CONFIG_EXTRA: |
        define('WP_HOME', 'http://' . $$_SERVER['HTTP_HOST']);
        define('WP_SITEURL', WP_HOME);
        define('DISABLE_WP_CRON', true);
    volumes: [site:/var/www/html]

  db:
    image: mariadb:11
    restart: always
    command: --transaction-isolation=READ-COMMITTED
    environment:
      - MYSQL_DATABASE=blog
      - MYSQL_USER=blog
      - MYSQL_PASSWORD=${BLOG_PASSWORD:-ink}
      - MYSQL_ROOT_PASSWORD=${BLOG_PASSWORD:-ink}
    volumes: [data:/var/lib/mysql]
    healthcheck:
      test: [CMD, healthcheck.sh, --connect, --innodb_initialized]
      interval: 10s
      timeout: 5s
      start_period: 30s

volumes:
  site:
  data:
