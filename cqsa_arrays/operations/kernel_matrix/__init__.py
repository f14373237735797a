"""The matrix ``exp(score)`` of two sets of points, as a linear operator: attention without its normalization."""
