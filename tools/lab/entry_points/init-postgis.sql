-- As in PostGIS's image, each new volume gets a template database and an extension.
CREATE DATABASE template_postgis IS_TEMPLATE true;
CREATE EXTENSION cube;
