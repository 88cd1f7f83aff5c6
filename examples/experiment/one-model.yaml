# FedAvg in which every peer fetches every update, chunk by chunk and without compression.
federate:
  mode: swarm
bittorrent:
  min_completion_ratio: 0 # a deadline is never extended
chunk:
  compression: none
  architecture: uniform
  num_chunks: 9
task:
  partition: dirichlet(0.3)
  lr: 0.3
