"""Create output files, write results in place, and give finished files their names."""
