# The test writes postgres.tar.
FROM scratch
ADD postgres.tar /
COPY passwd /etc/
COPY sql start-database /bin/
COPY index.cgi /www/cgi-bin/
ENV PATH=/postgres/bin:/bin PGDATA=/database/rows
USER 999
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
