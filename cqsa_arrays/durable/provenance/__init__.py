"""What a job or an output was computed from: record its inputs, find them again, and check them."""
