"""Find an array in a file of any format, describe it, and tell whether the file has changed."""
