# docker compose -f scripts/docker/compose.yaml run --rm raft align
# Without a GPU, remove `deploy` and build with TORCH_INDEX for the CPU.
services:
  raft:
    build:
      context: ../..
      dockerfile: scripts/docker/Dockerfile
    image: raft-toolkit:2.0.0
    ipc: host # ranks exchange data in shared memory, of which a container has 64 MB by default
    environment:
      HF_TOKEN: ${HF_TOKEN:-}
      RAFT_REWARD_TOKEN: ${RAFT_REWARD_TOKEN:-}
    volumes:
      - ../../output_models:/runs/output_models
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              count: all
              capabilities: [gpu]
