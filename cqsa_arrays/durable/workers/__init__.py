"""How workers share a job: they claim lanes, run them, commit their progress, and merge their states."""
