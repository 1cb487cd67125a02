"""Trains with `lasgd train` on the nodes of a Slurm cluster, with submitit (pip install submitit).

python slurm.py --nodes 2 --gpus 8 -- --preset imagenet --data /data/imagenet --out runs/imagenet
python slurm.py --local --gpus 2 -- --samples 4000 --out runs/local
    two ranks on this machine, without Slurm

Arguments after `--` are passed to `lasgd train`. The output of every rank is written to logs/.
"""

import argparse
import os
import secrets
import sys

import submitit


def train(options):
    """Runs one rank of `lasgd train` in a Slurm task."""
    submitit.helpers.TorchDistributedEnvironment().export(
        set_cuda_visible_devices=False, overwrite=True
    )
    from lasgd.commands.app import main

    if code := main(["train", *options]):
        raise SystemExit(code)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--local", action="store_true")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument(
        "--gpus", type=int, default=1, help="number of GPUs, and thus ranks, per node"
    )
    parser.add_argument("--hours", type=float, default=24)
    parser.add_argument("options", nargs="*")
    args = parser.parse_args()

    if not os.environ.get("LASGD_SECRET") and not os.environ.get("LASGD_SECRET_FILE"):
        # Slurm exports the environment to all tasks
        os.environ["LASGD_SECRET"] = secrets.token_hex(32)

    executor = submitit.AutoExecutor("logs", cluster="local" if args.local else "slurm")
    executor.update_parameters(
        nodes=args.nodes, tasks_per_node=args.gpus, timeout_min=round(60 * args.hours)
    )
    if not args.local:
        executor.update_parameters(slurm_gpus_per_node=args.gpus, slurm_cpus_per_task=10)
    job = executor.submit(train, args.options)
    print(f"job {job.job_id}; the output is in logs/{job.job_id}_0_log.out")
    if args.local:
        job.results()  # raises the error of a failed rank
        print(job.stdout())
        sys.exit(0)
