"""The generator of the tables and plots in README.md and docs/benchmarks.md."""
