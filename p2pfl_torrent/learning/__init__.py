"""Models, data and training. Only this package and ``integrations`` import torch.

    state               reads a torch module as named arrays, and writes them back
    architecture        groups the tensors of a torch module that belong together
    wrappers            removes the wrappers of torch.compile and DataParallel from models and names
    frozen_parameters   finds the frozen part of a model, hashes it, and notices when it changes
    tensor_bytes        the bytes and checksums of quantised, sharded and offloaded tensors
    peft_adapters       how PEFT saves a model's adapter
    base_files          reads a pretrained model's tensors for export
    optimizers          the state of inner optimizers, and the gradients that a step will use
    sharding            moves the tensors of several ranks to rank 0, and back
    rank_group          messages between the ranks, in the group that gloo_group connects
    proximal            FedProx's penalty on moving away from the start of the round
    scaffold            SCAFFOLD's corrected gradients and control variates
    gradient_stats      gradient statistics per chunk, taken while the user trains
    gradient_sums       sums of gradients per chunk, kept on the parameters' device
    sample_gradients    gradients of given samples, computed apart from the training
    norm_layers         what is exchanged of norm layers, and recomputed running statistics
    datasets            digits, MNIST from IDX files, and torchvision's data sets
    partition           splits a data set among peers: iid, dirichlet(alpha), label_skew(labels)
    models              small networks, built from a seed
    trainer             deterministic local training and evaluation
    sgd                 stochastic gradient descent that loads faster than torch's
    recipes             tuned settings of the demo and the benchmarks
    tensorboard         writes learning curves
    subnormals          suspends torch.set_flush_denormal while a peer computes
    torch_installation  the installed torch, and the GPU memory that it has reserved

This module imports nothing, so that `datasets` and `partition` can be used without torch.
"""
