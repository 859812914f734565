<?php
header('Content-Type: text/plain');
echo 'Hello, ', $_SERVER['REMOTE_ADDR'] ?? 'health check', "\n";
