# Leaves a test the time to crash a new task while it is observed. Without this section, `rollback` is the default.
services:
  web:
    deploy: {update_config: {monitor: 2m, failure_action: rollback}}
