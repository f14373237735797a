"""Code that tests share. Run its scripts from ``tests/``, as in ``python -m support.campaigns.campaign``."""
