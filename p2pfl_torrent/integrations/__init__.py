"""Callbacks that exchange the model from other libraries' training loops.

exchange_schedule  counts steps into rounds, and keeps the trainer in step with the swarm
huggingface        a callback for transformers' Trainer
lightning          a callback for Lightning's Trainer

Each callback needs its library, which is an optional dependency.
"""
