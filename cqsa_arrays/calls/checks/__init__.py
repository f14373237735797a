"""Checks that refuse the arguments of a call, or warn of them. They ask the record of each argument."""
