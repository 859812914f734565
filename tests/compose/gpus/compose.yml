# The project that the test compat::gpus brings up, with Compose and with shoal.
name: app
x-box: &box
  image: shoal/busybox:latest
  command: nvidia-smi
  environment: [NVIDIA_VISIBLE_DEVICES=all]
  stop_signal: KILL
  restart: always
services:
  # Docker Engine needs NVIDIA's own programs for 'gpus', so Compose gets the same devices by their names.
  all:
    <<: *box
    gpus: all
  first:
    <<: *box
    user: "1000:1000"
    deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 1, capabilities: [gpu]}]}}}
  second:
    <<: *box
    deploy: {resources: {reservations: {devices: [{driver: cdi, device_ids: [nvidia.com/gpu=GPU-second], capabilities: [gpu]}]}}}
