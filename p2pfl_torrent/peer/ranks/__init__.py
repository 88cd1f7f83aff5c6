"""Makes all ranks of a torch.distributed job act as one peer, which rank 0 runs."""
