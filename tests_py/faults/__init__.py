"""The fault harness: client processes use real servers while faults are injected, and an oracle judges their calls.

scenarios/  start servers and inject faults        workloads/  what a client process calls
load        starts and controls client processes   history     the log of calls and faults
oracle      the rules for reads and writes         replicas    which writes a fleet must still have
linearizability  whether one plain Redis server could have given a history

A seed fixes the faults, their order and length, and each thread's choices. The machine decides how they interleave.
"""
