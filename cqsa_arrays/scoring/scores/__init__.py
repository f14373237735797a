"""Scores and biases: what a visible pair weighs."""
