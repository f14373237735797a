"""Random campaigns that kill and pause the workers of many jobs."""
