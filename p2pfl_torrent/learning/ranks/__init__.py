"""Moves messages and tensors between the ranks of a torch.distributed job."""
