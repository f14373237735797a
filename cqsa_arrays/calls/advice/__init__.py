"""Word the errors and warnings of a call: find the cause, and say what to do about it."""
