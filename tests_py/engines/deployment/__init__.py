"""Tests of the deployment backend on a real Cluster and real Sentinels."""
