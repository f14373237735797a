"""Check what an unfinished job has committed."""
