name: Weekly

# CI pins its packages. These runs install the newest, and so show when one of them has changed an interface, such as
# the undocumented ones in cqsa_arrays/system/library_internals.py. They also test the oldest allowed versions and the
# builds of conda-forge, and run the campaigns, which depend on chance.
on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tox:
    name: tox -e ${{ matrix.environment }}
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        environment: [newest, frameworks, campaigns, lowest, conda]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - if: matrix.environment == 'conda'
        uses: mamba-org/setup-micromamba@v3
      - run: pip install tox
      - run: tox -e ${{ matrix.environment }}
