"""The measurement of PostgreSQL, MySQL and MariaDB servers, through their own clients in their own containers."""
