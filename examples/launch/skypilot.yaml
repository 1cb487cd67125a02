# Runs your train.py on one on-demand machine and up to three spot machines. See docs/how-to/clusters.md.
#
# Each spot machine is a managed job of its own. With num_nodes, one preemption would replace all machines and disks.
name: train
workdir: .

resources:
  accelerators: L4:1
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [143] # after SIGTERM, lasgd may exit before the machine has gone

envs:
  FIRST: "" # the IP address of the first machine, which itself leaves this empty

secrets:
  LASGD_SECRET: null

setup: |
  export PATH="$PATH:$HOME/.local/bin" # SkyPilot installs uv there
  uv venv --allow-existing --python 3.13 ~/train-env # lasgd needs 3.12 or later
  uv pip install --python ~/train-env -r requirements.txt ./lasgd-*.whl

run: |
  source ~/train-env/bin/activate
  if [ -n "$FIRST" ]; then
    export LASGD_INVITATION="$FIRST:29600"
  fi
  exec lasgd run --machines 1:4 --max-restarts 100 --sync out -- python train.py --output_dir out --gradient_accumulation_steps "{12/ranks}"
