# Shaped like what nvidia-ctk generates. The test replaces HOST with a directory of stand-ins for the driver's files.
cdiVersion: 0.7.0
kind: nvidia.com/gpu
devices:
  - name: "0"
    containerEdits: &first
      deviceNodes:
        - {path: /dev/nvidia0, hostPath: HOST/nvidia0}
  - name: "1"
    containerEdits: &second
      deviceNodes:
        - {path: /dev/nvidia1, hostPath: HOST/nvidia1, permissions: r}
  - {name: GPU-first, containerEdits: *first}
  - {name: GPU-second, containerEdits: *second}
  - name: all
    containerEdits:
      deviceNodes:
        - {path: /dev/nvidia0, hostPath: HOST/nvidia0}
        - {path: /dev/nvidia1, hostPath: HOST/nvidia1}
containerEdits:
  env:
    - NVIDIA_VISIBLE_DEVICES=void
  additionalGids: [44]
  deviceNodes:
    - {path: /dev/nvidiactl, hostPath: HOST/nvidia0}
    - {path: /dev/dri/renderD128, type: c, major: 1, minor: 5, fileMode: 432, gid: 45}
  mounts:
    - hostPath: HOST/libcuda.so.570
      containerPath: /usr/lib/x86_64-linux-gnu/libcuda.so.570
      options: [ro, nosuid, nodev, rbind, rprivate]
    - hostPath: HOST/nvidia-smi
      containerPath: /usr/bin/nvidia-smi
      options: [ro, nosuid, nodev, rbind, rprivate]
    - hostPath: HOST/persistenced
      containerPath: /run/nvidia-persistenced/socket
      options: [ro, nosuid, nodev, rbind, rprivate, noexec]
  hooks:
    - hookName: createContainer
      path: HOST/hook.sh
      args: [nvidia-cdi-hook, libcuda.so.570, /usr/lib/x86_64-linux-gnu/libcuda.so.1]
      env: [PATH=/usr/bin:/bin]
