# Save as .github/workflows/deploy.yml. See docs/guides/git.md for the secret and the two variables.
name: deploy

on:
  push:
    branches: [main]
  pull_request:
    types: [opened, synchronize, reopened, closed]

permissions:
  contents: read

# One run at a time for each stack. A cancelled run would not stop its rollout.
concurrency:
  group: swarmlet-${{ github.event.number || 'production' }}
  cancel-in-progress: false

env:
  SWARMLET_ADDR: ${{ vars.SWARMLET_ADDR }}
  SWARMLET_TOKEN: ${{ secrets.SWARMLET_TOKEN }}
  SWARMLET_SOURCE: ${{ vars.SWARMLET_SOURCE }}
  PREVIEW: shop-pr-${{ github.event.number }}

jobs:
  production:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: pipx install "$SWARMLET_SOURCE"
      - run: swarmlet deploy shop --rehearse --apply

  preview:
    # Pull requests from forks get no secrets.
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.action != 'closed'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: pipx install "$SWARMLET_SOURCE"
      - run: swarmlet inspect "$PREVIEW" >/dev/null || swarmlet preview create shop "$PREVIEW"
      - run: swarmlet deploy "$PREVIEW"

  remove-preview:
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.action == 'closed'
    runs-on: ubuntu-24.04
    steps:
      - run: pipx install "$SWARMLET_SOURCE"
      - run: swarmlet rm "$PREVIEW" --yes --force
