"""Exchanges the model from training loops that belong to a program or to another library.

exchange_schedule  counts steps into rounds, and keeps the trainer in step with the swarm
training           what a loop or a trainer tells that schedule
loop_schedule      adds what a loop needs, which cannot be stopped
sync_schedule      adds `site.sync` after any step
epoch_schedule     leaves the end of each epoch to that call
trainer_schedule   adds what a trainer reports: its length, its scores and why it ends
round_counts       chooses and checks the number of rounds
callback_arguments plans a callback's peer
sigterm_watch      notices that a job is being stopped
site               `attach`, for a program's own loop
program_end        finds out why a program has ended
sample_counts      finds out how many samples a data loader trains on
data_split         gives a site its part of a data set, for experiments
forked_reports     brings a worker process's reports back to the program
huggingface        a callback for transformers' Trainer
lightning          a callback for Lightning's Trainer
flower             runs a ClientApp of Flower

The last three need their libraries, which are optional.
"""
