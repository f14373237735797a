"""From what a user passes, such as a file name or an array of any library, to an open input."""
