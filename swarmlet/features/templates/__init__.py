"""Applications from catalogues of templates, in the formats of Coolify and Dokploy."""
