"""What this machine can do, and how fast: doctor, tune and the cost of reading."""
