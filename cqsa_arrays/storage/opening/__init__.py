"""Open the arrays that a name, a pattern or a list of files stands for."""
