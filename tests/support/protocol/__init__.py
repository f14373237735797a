"""A model checker for the protocol of durable jobs."""
