"""Start, resume and share calls that are durable."""
