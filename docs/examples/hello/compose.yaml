# A first stack: six web tasks, spread over the cluster, and one task that counts in its log.
#
#   swarmlet deploy hello -f docs/examples/hello/compose.yaml
#
# Then ask any node, as often as you like: port 8080 answers on all of them, from a different task each time.
#
#   curl http://NODE:8080/
#   swarmlet logs -f hello.counter

services:
  counter:
    # With its registry's name: Podman does not guess it.
    image: docker.io/library/busybox:1.37
    # `$$` is a dollar sign for the shell in the container; `${NAME}` would be a variable of the shell that you deploy from.
    command: ["sh", "-c", "n=0; while sleep 1; do n=$$((n + 1)); echo \"count $$n\"; done"]
    stop_grace_period: 1s
    # No `ports`: nothing outside can reach it. No `deploy`: one task, on whichever node has room.

  web:
    image: docker.io/library/busybox:1.37
    # It writes a page that says which node answers, and serves it.
    command: ["sh", "-c", "echo \"hello from $$SWARMLET_NODE_NAME\" > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
    deploy:
      # Tasks in the whole cluster. Change it and deploy again: only the difference is started or stopped.
      replicas: 6
    ports:
      # "PUBLISHED:TARGET". Each node listens on 8080 and passes connections on to healthy tasks, here or on other nodes.
      - "8080:8080"
    # How long a task may take to end after SIGTERM. It gets no new connections by then.
    stop_grace_period: 2s
    healthcheck:
      # A task gets connections while its probe succeeds; after `retries` failures in a row it is restarted.
      interval: 1s
      timeout: 1s
      retries: 2
    # What Compose has no key for: its node asks the task over HTTP, so the image needs no curl in it.
    x-swarmlet:
      health:
        http:
          port: 8080
          path: /
