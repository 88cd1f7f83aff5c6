swarm:
  name: hospitals
federate:
  client_num: 3
  total_round_num: 3
  mode: auto
  start_weights: same  # every hospital loads the pretrained model itself
