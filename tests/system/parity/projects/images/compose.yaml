# Which image runs. The edit moves the tags `stable` and `latest`, and changes the built sources.
x-version: &version
  entrypoint: [program]
  command: [var VERSION]
  environment: {RELEASE: $RELEASE}

services:
  missing: {<<: *version, image: "parity/missing:stable"}
  latest: {<<: *version, image: "parity/latest"}
  always: {<<: *version, image: "parity/always:stable", pull_policy: always}
  always-unchanged: {<<: *version, image: "parity/always:stable", pull_policy: always, environment: {}}
  unchanged: {<<: *version, image: "parity/unchanged:stable", environment: {}}
  follows-always: {<<: *version, image: "parity/always:stable"}
  never: {<<: *version, image: "parity/missing:stable", pull_policy: never, depends_on: [missing]}
  if-not-present: {<<: *version, image: "parity/missing:stable", pull_policy: if_not_present}
  daily: {<<: *version, image: "parity/daily:stable", pull_policy: daily}
  weekly: {<<: *version, image: "parity/daily:stable", pull_policy: weekly}
  refresh: {<<: *version, image: "parity/daily:stable", pull_policy: refresh, pull_refresh_after: 1d}
  every: {<<: *version, image: "parity/every:stable", pull_policy: every_1s}
  built:
    entrypoint: [program]
    command: [cat /source, var ARGUMENT STAGE]
    image: parity/built:stable
    pull_policy: build
    build: {context: app, dockerfile: Buildfile, target: chosen, args: {ARGUMENT: given}}
  same-image:
    entrypoint: [program]
    command: [cat /source]
    image: parity/built:stable
    pull_policy: never
    depends_on: [built]
