#!/bin/sh
# GET /?NAME adds a guest. Every response lists the guests, and then a footer.
guests=$(/bin/sql "${QUERY_STRING:+insert into guests values ('$QUERY_STRING');} table guests" 2>&1) || printf 'Status: 500\r\n'
printf 'Content-Type: text/plain\r\n\r\n%s\nend\n' "$guests"
