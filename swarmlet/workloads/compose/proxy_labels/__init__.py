"""Labels by which people tell Traefik or Caddy where a service answers HTTP, as routes that nodes know."""
