swarm:
  name: hospitals
federate:
  client_num: 3
  total_round_num: 3  # a short rehearsal; docs/how-to/good-model.md has the settings for a study
  start_weights: same  # every hospital loads the pretrained model itself
  # Each hospital here has mostly its own classes. If yours do not, delete this key before the run.
  drift_correction: auto
