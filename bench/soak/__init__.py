"""The soak test: runs the job, lineage, subscribers and a relay under a steady load, and reports what grows.

`run` starts each as a process of its own and samples it, `worker` has the subscribers, and `growth` judges and plots
the samples. Run it with `make soak`.
"""
