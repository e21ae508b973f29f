# Save as .gitlab-ci.yml. See docs/guides/git.md for the variables SWARMLET_ADDR, SWARMLET_TOKEN and SWARMLET_SOURCE.
default:
  image: python:3.15-trixie
  # Docker builds the services that have `build`. It needs a privileged runner; without builds, remove it.
  services: ["docker:28-dind"]
  before_script:
    - apt-get update && apt-get install -y --no-install-recommends docker-cli docker-buildx
    - pip install "$SWARMLET_SOURCE"

variables:
  DOCKER_HOST: tcp://docker:2376
  DOCKER_TLS_CERTDIR: /certs
  DOCKER_TLS_VERIFY: "1"
  DOCKER_CERT_PATH: /certs/client
  PREVIEW: shop-pr-$CI_MERGE_REQUEST_IID

production:
  rules:
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  resource_group: shop
  environment: production
  script:
    - swarmlet deploy shop --rehearse --apply

preview:
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
  resource_group: shop-pr-$CI_MERGE_REQUEST_IID
  environment:
    name: preview/$CI_MERGE_REQUEST_IID
    on_stop: remove-preview
    auto_stop_in: 1 week
  script:
    - swarmlet inspect "$PREVIEW" >/dev/null || swarmlet preview create shop "$PREVIEW"
    - swarmlet deploy "$PREVIEW"

remove-preview:
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
      when: manual
      allow_failure: true
  resource_group: shop-pr-$CI_MERGE_REQUEST_IID
  environment:
    name: preview/$CI_MERGE_REQUEST_IID
    action: stop
  variables:
    GIT_STRATEGY: none  # the branch may be gone
  script:
    - swarmlet rm "$PREVIEW" --yes --force
