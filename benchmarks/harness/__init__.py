"""The programs that benchmarks start, and the code that starts them and prints results."""
