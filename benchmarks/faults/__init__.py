"""Benchmarks in which peers are killed or frozen, or run for long."""
