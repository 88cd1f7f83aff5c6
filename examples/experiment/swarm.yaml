# Decentralised SGD. Mode and compression are named, so that all graphs run the same algorithm.
federate:
  mode: neighbour
  total_round_num: 8
chunk:
  compression: none
  num_chunks: 2
  architecture: uniform
task:
  partition: dirichlet(0.3)
  lr: 0.3
