"""The fixture that makes small calls skip."""

from support.cases.skipping_cases import verdicts  # noqa: F401
