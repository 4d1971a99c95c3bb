"""Rebuilds a lost checkpoint from Kafka, for `totalorder.streaming.recover`.

`last_trigger` reads and writes the batches that the job wrote only in part. `checkpoint_writer` writes the new
checkpoint. `repair` accepts the loss of damaged events instead, using `damage_survey` and `padding`.
"""
