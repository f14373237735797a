"""Inputs, fakes and references for the tests of each layer."""
